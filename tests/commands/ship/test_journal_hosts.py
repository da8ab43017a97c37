"""`cute ship --journal` on a folder with several hosts, and on the entries of containers."""

from __future__ import annotations

import io
import json
import random
import re
import subprocess
import time
from collections import Counter

import pytest

from cute_logger import Client
from cute_logger.commands.ship import journal as journal_module
from cute_logger.commands.ship import journal_sender
from cute_logger.commands.ship.entries import Source
from cute_logger.commands.ship.journal import Journal, JournalError, preview_journal
from cute_logger.commands.ship.journal_sender import JournalSender
from cute_logger.testing.cluster import CUTE
from support.builds import command_of
from support.command import cute_here
from support.journal_files import WRITER, JournalFiles
from support.log_files import messages, numbered
from support.releases import BY_VERSION, NEWEST
from support.seeds import seeds
from support.skips import needs_programs
from support.waiting import DEADLINE_S, until_blocking

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    needs_programs(WRITER or "systemd-journal-remote"),
]

TRACEBACK = ["Traceback (most recent call last):", '  File "a.py", line 7, in pay', "KeyError: 7"]
CONTAINER = {"_TRANSPORT": "journal", "CONTAINER_ID": "3f9a0c1b7d2e", "PRIORITY": 3}


@pytest.fixture
def files(tmp_path) -> JournalFiles:
    return JournalFiles(tmp_path / "journal")


@pytest.fixture
def log(cute_cluster) -> Client:
    return cute_cluster.client()


def ship(log: Client, files: JournalFiles, *units: str) -> list[str]:
    """Send the journal once, and return the warnings."""
    warnings: list[str] = []
    options = {"create": True, "follow": False, "warn": warnings.append}
    JournalSender(log, "logs", Source("hub"), units, str(files.folder), **options).run()
    return warnings


def command(cluster, files: JournalFiles) -> list[str]:
    words = ["ship", "logs", "--journal", f"--directory={files.folder}", "--create", "--host=hub"]
    return [*CUTE, *words, "--server", ",".join(cluster.urls)]


@pytest.mark.parametrize("seed", seeds(2))
def test_hosts_that_are_late_new_cloned_or_rebooted_are_sent_once_and_in_order(
    log, files, seed
) -> None:
    choose, written, lags = random.Random(seed), [], {1: 0, 2: 5, 3: 900, 4: 60}
    units = choose.choice([(), ("shop", "mail")])
    for step in range(4):
        for host in [*choose.sample(range(1, step + 2), step + 1), 1]:
            texts = [f"{host} {len(written) + n:03}" for n in range(2)]
            ids = {"_HOSTNAME": f"web-{host}", "_MACHINE_ID": f"{(host + 1) // 2:032x}"}
            unit = choose.choice(["shop", "mail"])
            files.write_as(host, *texts, late_s=lags[host], unit=unit, **ids)
            written += texts
            files.boot += choose.random() < 0.3
        assert ship(log, files, *units) == []
        assert sorted(messages(log)) == sorted(written)
    if not units:
        assert sorted(messages(log), key=lambda each: each[0]) == sorted(written)


def test_a_host_whose_files_return_is_not_sent_again(log, files, tmp_path) -> None:
    files.write_as(1, "one")
    files.write_as(2, "two")
    ship(log, files)
    (files.folder / "remote-1.journal").rename(tmp_path / "away")
    files.write_as(2, "three")
    ship(log, files)
    (tmp_path / "away").rename(files.folder / "remote-1.journal")
    assert (ship(log, files), messages(log)) == ([], ["one", "two", "three"])


def test_the_vacuum_of_one_hosts_unsent_entries_is_reported(log, files) -> None:
    files.write_as(1, "one")
    files.write_as(2, "two", late_s=-60)
    ship(log, files)
    files.write_as(1, "lost")
    (files.folder / "remote-1.journal").unlink()
    files.write_as(1, "three")
    (warning,) = ship(log, files)
    assert ("may be lost" in warning, messages(log)) == (True, ["one", "two", "three"])


def test_the_vacuum_of_a_finished_boot_is_no_loss(log, files) -> None:
    files.write_as(1, "one", file="user-1000")
    files.write_as(1, "two")
    files.write_as(2, "three")
    ship(log, files)
    (files.folder / "remote-1.journal").unlink()
    assert (ship(log, files), messages(log)) == ([], ["one", "two", "three"])


def test_a_host_that_appears_during_a_run_is_sent_whole(log, files, monkeypatch) -> None:
    files.write_as(1, "first")
    entries = Journal.entries

    def add_host(*arguments, **options):
        monkeypatch.setattr(Journal, "entries", entries)
        files.write_as(2, "second")
        files.write_as(1, "third")
        return entries(*arguments, **options)

    monkeypatch.setattr(Journal, "entries", add_host)
    ship(log, files)
    ship(log, files)
    assert sorted(messages(log)) == ["first", "second", "third"]


def test_a_clone_gets_its_own_cursor_once_it_is_renamed(log, files) -> None:
    image = {"_MACHINE_ID": "1" * 32, "_HOSTNAME": "web"}
    files.write_as(1, "one", **image)
    files.write_as(2, "two", **image)
    ship(log, files)
    files.write_as(2, "renamed", **image | {"_HOSTNAME": "web-2"})
    ship(log, files)
    files.write_as(1, "late", late_s=0.0015, **image)
    assert (ship(log, files), messages(log)) == ([], ["one", "two", "renamed", "late"])


def test_a_failure_of_journalctl_between_two_boots_doubles_nothing(log, files, monkeypatch) -> None:
    for host in (1, 2, 3):
        files.write_as(host, f"{host} old")
    ship(log, files)
    for host in (1, 2):
        files.write_as(host, f"{host} new")
    has = Journal.has

    def fail_for_second_host(journal: Journal, cursor: str) -> bool:
        if f";b={2:016x}" in cursor:
            raise JournalError("a file was removed")
        return has(journal, cursor)

    monkeypatch.setattr(Journal, "has", fail_for_second_host)
    with pytest.raises(JournalError):
        ship(log, files)
    monkeypatch.setattr(Journal, "has", has)
    ship(log, files)
    assert messages(log) == ["1 old", "2 old", "3 old", "1 new", "2 new"]


def test_entries_that_name_no_boot_are_sent_beside_those_of_hosts(log, files) -> None:
    for number in range(2):
        files.write_as(1, f"a{number}")
        files.write(f"b{number}", _BOOT_ID=None)
        if not any(b'"b0"' in each.json for each in Journal(str(files.folder), print).entries([])):
            pytest.skip("this journalctl takes an entry without a boot for damage, as 257 does")
        files.write_as(2, f"c{number}")
        ship(log, files)
    assert sorted(messages(log)) == ["a0", "a1", "b0", "b1", "c0", "c1"]


def test_boots_beyond_the_limit_share_a_cursor_with_a_warning(log, files, monkeypatch) -> None:
    monkeypatch.setattr(journal_sender, "BOOTS_MAX", 2)
    for number in range(2):
        for host in (1, 2, 3):
            files.write_as(host, f"{host} {number}")
        (warning,) = ship(log, files)
        assert "more than 2 boots" in warning
    assert len(log.read("logs.positions")[-1].json()["boots"]["cursors"]) == 2
    (files.folder / "remote-1.journal").unlink()
    files.write_as(3, "3 2")
    assert ship(log, files) == []
    assert sorted(messages(log)) == ["1 0", "1 1", "2 0", "2 1", "3 0", "3 1", "3 2"]


@pytest.mark.parametrize("hosts", [[1], [1, 2]])
def test_this_build_and_the_last_release_continue_each_other(
    cute_cluster, log, files, hosts
) -> None:
    released, written = [*command_of(BY_VERSION[NEWEST]), *command(cute_cluster, files)], []
    for step, is_released in enumerate([True, False, True, False]):
        for host in hosts:
            written.append(f"{host} {step}")
            files.write_as(host, written[-1])
        if is_released:
            subprocess.run(released, check=True, timeout=DEADLINE_S)
        else:
            assert ship(log, files) == []
        assert sorted(messages(log)) == sorted(written)
    files.write_as(3, "late", late_s=60)
    ship(log, files)
    assert sorted(messages(log)) == sorted([*written, "late"])


@pytest.mark.parametrize("hosts", [[1], [1, 2]])
def test_position_with_only_the_shared_cursor_is_continued(log, files, hosts) -> None:
    """Releases up to 0.7.0 stored no cursors of boots."""
    for host in hosts:
        files.write_as(host, f"{host} before")
    ship(log, files)
    stored = log.read("logs.positions")[-1]
    position = stored.json()
    del position["boots"]
    log.produce("logs.positions", json=position, key=stored.key)
    for host in hosts:
        files.write_as(host, f"{host} after")
    assert ship(log, files) == []
    written = [f"{host} {when}" for host in hosts for when in ("before", "after")]
    assert sorted(messages(log)) == sorted(written)


@pytest.fixture
def whole_boots(monkeypatch) -> None:
    """Have any `journalctl` list boots one after another, as that of systemd 257 does."""
    read = journal_module._bounded_lines

    def by_boot(output):
        lines = sorted(output, key=lambda line: re.findall(rb";b=(\w+)", line))
        return read(io.BytesIO(b"".join(lines)))

    monkeypatch.setattr(journal_module, "_bounded_lines", by_boot)


@pytest.mark.usefixtures("whole_boots")
def test_a_boot_whose_clock_starts_behind_repeats_nothing(log, files) -> None:
    files.write("one", "two")
    files.boot += 1
    files.us -= 60_000_000
    files.write("before the clock is set", file="b")
    files.us += 120_000_000
    files.write("after it is set", file="b", unit="clock")
    for _ in range(2):
        assert ship(log, files, "shop") == []
    files.write("later", file="b")
    ship(log, files, "shop")
    assert messages(log) == ["one", "two", "before the clock is set", "later"]


@pytest.mark.usefixtures("whole_boots")
@pytest.mark.parametrize("padding", ["", "x" * 9000], ids=["small", "too large"])
def test_the_cursors_entry_is_skipped_wherever_it_is_listed(files, monkeypatch, padding) -> None:
    monkeypatch.setattr(journal_module, "ENTRY_BYTES_MAX", 8000)
    journal = Journal(str(files.folder), print)
    files.write_as(2, "sent", PADDING=padding)
    (sent,) = journal.entries([])
    for host, message in [(2, "c"), (1, "a"), (1, "b"), (2, "d")]:
        files.write_as(host, message, PADDING=padding)
    entries = journal.entries([], sent.cursor)
    assert [json.loads(entry.json)["MESSAGE"] for entry in entries] == [*"abcd"]


def test_two_followers_send_late_hosts_once_through_a_kill(cute_cluster, log, files) -> None:
    following = [*command(cute_cluster, files), "--follow"]
    files.us = time.time_ns() // 1000 - 10**7
    files.write_as(1, *numbered(0, 4500))
    files.write_as(2, *numbered(4500, 10), late_s=60)
    with subprocess.Popen(following) as first, subprocess.Popen(following) as second:
        try:
            until_blocking(lambda: messages(log))
            first.kill()
            for host, count in [(2, 4510), (3, 4520)]:
                until_blocking(lambda: log.stream("logs").high_watermark >= count)  # noqa: B023
                files.write_as(host, *numbered(count, 10), late_s=30)
            until_blocking(lambda: log.stream("logs").high_watermark >= 4530)
        finally:
            first.kill()
            second.kill()
    assert Counter(messages(log)) == Counter(numbered(0, 4530))


def preview(files: JournalFiles) -> list[tuple[str, str | None]]:
    records = preview_journal(Journal(str(files.folder), pytest.fail), [], Source("hub"), 99)
    return [(each["level"], each.get("message")) for each in (json.loads(r.value) for r in records)]


@pytest.mark.parametrize("priority", [3, 6])
async def test_a_containers_line_has_its_own_level_on_either_output(files, priority) -> None:
    lines = [
        ("INFO", "2025-01-31 12:00:00.000 UTC [27] LOG:  checkpoint starting"),
        ("DEBUG", '{"level":"debug","msg":"listening"}'),
        ("WARNING", "level=warn msg=few"),
        ("CRITICAL", "CRITICAL:shop:none"),
        ("INFO", "Listening on port 80"),
        ("ERROR", "TypeError: x is undefined"),
    ]
    files.write(*[text for _, text in lines], **CONTAINER | {"PRIORITY": priority})
    files.write("INFO:shop:set by conmon", **CONTAINER | {"PRIORITY": 4})
    files.write("INFO:backup:set by a service", PRIORITY=3, _TRANSPORT="syslog")
    lines += [("WARNING", "INFO:shop:set by conmon"), ("ERROR", "INFO:backup:set by a service")]
    assert preview(files) == lines
    exported = files.folder / "exported.json"
    exported.write_bytes(b"".join(e.json for e in Journal(str(files.folder), print).entries([])))
    done = await cute_here("ship", "logs", str(exported), "--dry-run")
    levels = [json.loads(each)["level"] for each in done.stdout.splitlines()]
    assert levels == [level for level, _ in lines]


@pytest.mark.parametrize("end", ["", "\n", "\r\n"], ids=["Docker", "Podman", "a terminal"])
def test_a_containers_traceback_is_joined(files, end) -> None:
    chained = [*TRACEBACK, "", "During handling of the above exception, another", "", *TRACEBACK]
    logged = ["ERROR:shop:broken", *chained]
    files.write(*[each + end for each in [*logged, "INFO:shop:next"]], **CONTAINER)
    files.write(f"  of another container{end}", **CONTAINER | {"CONTAINER_ID": "0" * 12})
    assert preview(files) == [
        ("ERROR", "\n".join(logged)),
        ("INFO", "INFO:shop:next"),
        ("INFO", "  of another container"),
    ]


def test_lines_of_two_hosts_are_not_joined(files) -> None:
    files.write_as(1, "ERROR:shop:broken")
    files.write_as(2, "  indented")
    assert preview(files) == [("ERROR", "ERROR:shop:broken"), ("INFO", "  indented")]
