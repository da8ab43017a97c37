"""`cute ship --journal`, with the real journalctl on journal files of its own."""

from __future__ import annotations

import json
import subprocess
from contextlib import ExitStack

import pytest

from cute_logger import Client
from cute_logger.commands.ship import journal
from cute_logger.commands.ship.entries import Source
from cute_logger.commands.ship.journal_sender import JournalSender
from cute_logger.testing.cluster import CUTE
from support.command import cute_here
from support.journal_files import WRITER, JournalFiles
from support.log_files import messages, numbered
from support.skips import needs_programs
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    needs_programs(WRITER or "systemd-journal-remote"),
]

TRACEBACK = [
    "Traceback (most recent call last):",
    '  File "a.py", line 7, in <module>',
    "KeyError: 7",
]


@pytest.fixture
def files(tmp_path) -> JournalFiles:
    return JournalFiles(tmp_path / "journal")


@pytest.fixture
def log(cute_cluster) -> Client:
    return cute_cluster.client()


def ship(log: Client, files: JournalFiles, *units: str) -> list[str]:
    """Send the journal once, and return the warnings."""
    warnings: list[str] = []
    JournalSender(
        log,
        "logs",
        Source("web-1"),
        units,
        str(files.folder),
        create=True,
        follow=False,
        warn=warnings.append,
    ).run()
    return warnings


async def test_entries_get_their_services_levels_and_whole_tracebacks(files) -> None:
    structured = '{"level": "error", "msg": "none", "order": 7}'
    files.write(
        "INFO:shop:taken", *TRACEBACK, structured, b"K\xf6ln", "x" * 5000, "WARNING:shop:few"
    )
    files.us += 5_000_000
    files.write(*TRACEBACK)
    files.write("  indented", unit="mail")
    words = "ship", "logs", "--journal", f"--directory={files.folder}", "--dry-run"
    unnamed = await cute_here(*words)
    assert json.loads(unnamed.stdout.splitlines()[3])["message"] == r"K\xf6ln"
    assert unnamed.stderr.count("--encoding") == 1
    done = await cute_here(*words, "--encoding=windows-1252")
    lines = [*map(json.loads, done.stdout.splitlines())]
    assert [(each["level"], each["message"]) for each in lines] == [
        ("INFO", "INFO:shop:taken"),
        ("ERROR", "\n".join(TRACEBACK)),
        ("ERROR", structured),
        ("INFO", "Köln"),
        ("INFO", "x" * 5000),
        ("WARNING", "WARNING:shop:few"),
        ("ERROR", "\n".join(TRACEBACK)),
        ("INFO", "  indented"),
    ]
    assert (lines[1]["time"], lines[1]["service"]) == ("2025-01-31T12:00:00.002000Z", "shop")
    assert lines[2]["order"] == 7


def test_units_can_be_added_and_removed(log, files) -> None:
    for number, units in enumerate([["shop", "mail"], ["shop.service"], ["db", "mail", "shop"]]):
        for unit in ("shop", "mail", "db", "other"):
            files.write(f"{unit} {number}", unit=unit)
        assert ship(log, files, *units) == []
    assert sorted(messages(log)) == [f"{u} {n}" for u in ("db", "mail", "shop") for n in range(3)]
    assert ship(log, files, "shpo*") == ["the journal has no entries of shpo* so far"]


@pytest.mark.parametrize("loss", ["vacuum", "power cut", "reboot with an earlier clock"])
def test_a_lost_cursor_is_reported_and_skips_no_entry(log, files, loss) -> None:
    files.write("one", file="kept" if loss == "power cut" else "a")
    files.write("two")
    ship(log, files)
    (files.folder / "a.journal").unlink()
    files.boot += loss != "vacuum"
    files.us -= 10**9 * ("clock" in loss)
    files.write("three", "four", file="b")
    (warning,) = ship(log, files)
    assert "may be lost" in warning
    assert (ship(log, files), messages(log)) == ([], ["one", "two", "three", "four"])


def test_an_oversized_entry_is_reported_and_stops_nothing(log, files, monkeypatch) -> None:
    monkeypatch.setattr(journal, "ENTRY_BYTES_MAX", 8000)
    for _ in range(2):
        files.write("x" * 20_000, "small", "y" * 20_000)
        assert len(ship(log, files)) == 2
    stored = log.read("logs", consistency="linearizable")
    assert [each.json().get("message") for each in stored] == [None, "small", None] * 2


async def test_a_missing_journalctl_is_an_error(files) -> None:
    words = ["ship", "logs", "--journal", f"--directory={files.folder}", "--dry-run"]
    done = await cute_here(*words, PATH=str(files.folder))
    assert (done.code, "cannot run journalctl" in done.stderr) == (1, True)


def test_two_followers_store_each_entry_once_through_boots_a_kill_and_a_failover(
    cute_cluster, log, files
) -> None:
    command = [*CUTE, "ship", "logs", "--journal", f"--directory={files.folder}", "--follow"]
    command += ["--create", "--server", ",".join(cute_cluster.urls)]
    files.write(*numbered(0, 10))
    files.boot += 1
    files.write(*numbered(10, 2490), file="b")
    with ExitStack() as stack:
        first, second = (stack.enter_context(subprocess.Popen(command)) for _ in "ab")
        stack.callback(first.kill)
        stack.callback(second.kill)
        until_blocking(lambda: messages(log))
        first.kill()
        cute_cluster.restart(cute_cluster.kill_leader())
        files.write(*numbered(2500, 10), file="b")
        until_blocking(lambda: log.stream("logs").high_watermark >= 2510)
        second.terminate()
        assert second.wait(DEADLINE_S) == 0
    assert messages(log) == numbered(0, 2510)
