"""`cute ship --container-logs`: the prefixes of `kubectl logs` and `docker logs`, and the note."""

from __future__ import annotations

import json
from datetime import UTC
from pathlib import Path
from typing import Any

import pytest

from cute_logger.commands.ship.entries import Batch, Source
from cute_logger.commands.ship.pipes import convert_chunks
from cute_logger.commands.ship.text_fields import compile_pattern
from support.command import cute_here
from support.log_files import write

TIME = "2025-01-31T12:00:05Z"
STAMP = "2025-01-31T12:00:05.000000000Z"
POD = "[pod/web-7d9c-x2/shop]"
POD_FIELDS = {"service": "shop", "container.name": "shop", "k8s.pod.name": "web-7d9c-x2"}
TRACE = ["Traceback (most recent call last):", '  File "a.py", line 7', "KeyError: größe"]
LINES = [
    "2025/01/31 12:00:05 [emerg] 7#7: bind() failed",
    "2025-01-31T12:00:05.000Z [main] ERROR shop.Cart - none",
    *TRACE,
    "",
    f'time={TIME} level=warn msg="few pears"',
    f'{{"time":"{TIME}","level":"error","msg":"ü"}}',
    '::1 - - [31/Jan/2025:12:00:05 +0000] "GET /cart HTTP/1.1" 502 12',
]


def read(lines: list[str], encoding: str = "utf-8", **options: Any) -> list[dict[str, Any]]:
    batch = Batch()
    data = "".join(f"{line}\r\n" for line in lines).encode(encoding)
    source = Source("", UTC, has_arrival_times=False, **options)
    list(convert_chunks(iter([data]), batch, source, None))
    return [record.json() for record in batch.records]


def gets_note(lines: list[str]) -> bool:
    notes = []
    read(lines, on_container_lines=lambda: notes.append(True))
    return bool(notes)


@pytest.mark.parametrize(
    "prefix",
    [
        STAMP,
        POD,
        f"{POD} {STAMP}",
        "2025-01-31T13:00:05.00000000+01:00",
        "2025-01-31T07:00:05-05:00",
    ],
)
def test_lines_have_the_fields_that_they_have_without_the_prefix(prefix: str) -> None:
    lines = [f"{prefix} {line}".rstrip() for line in LINES]
    expected = [line | (POD_FIELDS if POD in prefix else {}) for line in read(LINES)]
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        assert read(lines, encoding, is_container_logs=True) == expected
    assert gets_note(lines)


def test_runtime_dates_the_lines_that_have_no_zone() -> None:
    texts = ["ready", "2020-01-01 00:00:00 INFO a", "2020-01-01T00:00:00Z INFO a"]
    lines = read([f"{STAMP} {text}" for text in texts], is_container_logs=True)
    assert [line["time"] for line in lines] == [TIME, TIME, "2020-01-01T00:00:00Z"]


def test_interleaved_pods_are_joined_separately() -> None:
    lines = [f"[pod/web-{n}/shop] {STAMP} {line}" for line in TRACE for n in (1, 2)]
    stored = {line["k8s.pod.name"]: line["message"] for line in read(lines, is_container_logs=True)}
    assert stored == dict.fromkeys(["web-1", "web-2"], "\n".join(TRACE))


@pytest.mark.parametrize("name", ["", "web-1  | "])
def test_times_within_a_long_line_of_docker_are_removed(name: str) -> None:
    message = f"due {STAMP} " + "x" * 40_000
    text = json.dumps({"msg": message})
    parts = [f"{STAMP} {text[at : at + 16384]}" for at in range(0, len(text), 16384)]
    (line,) = read([name + "".join(parts)], is_container_logs=True, is_compose=True)
    assert line["message"] == message


def test_compose_alone_keeps_the_times_within_a_long_line() -> None:
    message = "x" * 16384 + f"{STAMP} y"
    (line,) = read([f"web-1  | {STAMP} {message}"], is_compose=True)
    assert line["message"] == message


@pytest.mark.parametrize("prefix", [STAMP, POD, f"{POD} {STAMP}"])
def test_stated_level_needs_no_option(prefix: str) -> None:
    texts = [f"{prefix} {line}" for line in LINES]
    lines = read(texts)
    levels = ["CRITICAL", "ERROR", None, None, None, None, "WARNING", "ERROR", None]
    assert [line.get("level") for line in lines] == levels
    assert [line["message"] for line in lines] == texts


def test_level_behind_a_prefix_displaces_no_other() -> None:
    texts = [f"{STAMP} {LINES[0]}: I"]
    assert read(texts, fields={"level": "DEBUG"})[0]["level"] == "DEBUG"
    assert read(texts, patterns=[compile_pattern(r"(?P<level>\w)$")])[0]["level"] == "INFO"


def test_other_lines_are_unchanged_and_get_no_note() -> None:
    lines = [*LINES, f"{STAMP} stderr F ERROR a", f"{TIME} db1 cron[7]: ran", "INFO | a"]
    assert read(lines, is_container_logs=True) == read(lines)
    assert not gets_note([*lines, f"{STAMP} INFO a", f"{STAMP} [main] WARN a", f"{TIME} ready"])


def test_late_traceback_gets_the_note() -> None:
    assert gets_note([f"{STAMP} {line}" for line in ["INFO a"] * 200 + TRACE + ["INFO a"]])


@pytest.mark.real
async def test_note_names_the_option_and_changes_no_message(tmp_path: Path) -> None:
    text, _ = write(tmp_path / "a.log", [f"{STAMP} {LINES[0]}"] * 2)
    words = ("ship", "logs", str(tmp_path / "a.log"), "--dry-run")
    for options in ([], ["--compose"]):
        plain = await cute_here(*words, *options)
        assert (plain.code, plain.stderr.count("--container-logs")) == (0, 1)
        assert json.loads(plain.stdout.splitlines()[0])["message"] == text
    done = await cute_here(*words, "--container-logs")
    assert (done.stderr, done.stdout.count(b'"level":"CRITICAL"')) == ("", 2)
    assert (await cute_here("ship", "logs", "--journal", "--container-logs")).code == 2
