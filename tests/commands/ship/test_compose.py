"""`cute ship --compose`: prefixes, interleaved tracebacks, positions and the note."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from cute_logger.commands.ship.entries import Batch, Flush, Source
from cute_logger.commands.ship.file_sender import FileSender
from cute_logger.commands.ship.pipes import convert_chunks
from cute_logger.commands.ship.prefixes import is_compose_line
from cute_logger.commands.ship.reader import EntryReader
from cute_logger.node.log_lines.times import Clock
from support.command import cute_here
from support.log_files import messages, write
from support.seeds import seeds
from support.waiting import until_blocking

pytestmark = pytest.mark.slow

SOURCE = Source("h", has_arrival_times=False, is_compose=True)
TIME = "2025-01-31T12:00:05Z"
STAMP = "2025-01-31T12:00:05.000000000Z"
TRACE = 'Traceback (most recent call last):\n  File "a.py", line 7\n    pay()\nKeyError: größe'
CHAIN = f"{TRACE}\n\nDuring handling of the above exception:\n\n{TRACE}"


def read(data: bytes) -> list[dict[str, Any]]:
    batch = Batch()
    list(convert_chunks(iter([data]), batch, SOURCE, None))
    return [record.json() for record in batch.records]


@pytest.mark.parametrize("stamp", ["", f"{STAMP} "])
@pytest.mark.parametrize(
    ("prefix", "container", "service"),
    [
        ("web-1  | ", "web-1", "web"),
        ("\x1b[36;1mweb-2-13      | \x1b[0m", "web-2-13", "web-2"),
        ("\x1b[36mmy_db_1 |\x1b[0m ", "my_db_1", "my_db"),
        ("s3  | ", "s3", "s3"),
    ],
)
def test_line_gets_time_level_and_service(
    prefix: str, stamp: str, container: str, service: str
) -> None:
    logged = f"{TIME} ERROR a | b\n{CHAIN}"
    texts = [*logged.split("\n"), f'{{"time":"{TIME}","level":"error","msg":"ü"}}']
    expected = {
        "time": TIME,
        "level": "ERROR",
        "service": service,
        "container.name": container,
        "host": "h",
    }
    output = "".join(f"{prefix}{stamp}{text}".rstrip() + "\r\n" for text in texts)
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        assert read(output.encode(encoding)) == [
            expected | {"message": logged, "exception.type": "KeyError"},
            expected | {"message": "ü"},
        ]


def test_timestamp_dates_the_lines_that_have_no_zone() -> None:
    texts = ["ready", "2020-01-01 00:00:00 INFO a", "2020-01-01T00:00:00Z INFO a"]
    lines = read("".join(f"web-1  | {STAMP} {text}\n" for text in texts).encode())
    assert [line["time"] for line in lines] == [TIME, TIME, "2020-01-01T00:00:00Z"]


def test_lines_of_compose_itself_are_kept() -> None:
    status = b"\x1b[36m\r\x1b[Kweb-1 exited with code 1\n\x1b[0m"
    lines = read(b"Attaching to web-1\n" + status + b'db-1  | {"service":"own","msg":"a"}\n')
    assert [(line.get("service"), line["message"]) for line in lines] == [
        (None, "Attaching to web-1"),
        ("web", "web-1 exited with code 1"),
        ("own", "a"),
    ]


def read_with_restarts(lines: list[str]) -> dict[str, list[str]]:
    """Return each container's messages. Only the position passes from one read to the next."""
    data = "".join(f"{line}\n" for line in lines).encode()
    batch = Batch()
    batch.window //= 8
    while data:
        reader = EntryReader(batch, SOURCE, None, data, Clock())
        size = reader.read(data[: batch.window], Flush.LINES)
        assert size
        data = data[size:]
    stored: dict[str, list[str]] = {}
    for line in (record.json() for record in batch.records):
        stored.setdefault(line["container.name"], []).append(line["message"])
    return stored


@pytest.mark.parametrize("seed", seeds(3))
def test_interleaved_tracebacks_stay_whole(seed: int) -> None:
    rng = random.Random(seed)
    written = {
        name: [f"ERROR {n}" + rng.choice([""] * 9 + [f"\n{CHAIN}"]) for n in range(size)]
        for name, size in (("web-1", 400), ("web-2", 400), ("db-1", 300))
    }
    texts = {name: "\n".join(records).split("\n") for name, records in written.items()}
    order = [name for name in texts for _ in texts[name]]
    rng.shuffle(order)
    lines = ["quiet-1  | INFO ready", *(f"{name}  | {texts[name].pop(0)}" for name in order)]
    assert read_with_restarts(lines) == written | {"quiet-1": ["INFO ready"]}


def test_endlessly_overlapping_tracebacks_lose_no_line() -> None:
    frames = [f"\tat A.b(A.java:{number})" for number in range(700)]
    stored = read_with_restarts([f"web-{n}  | {frame}" for frame in frames for n in (1, 2)])
    assert ["\n".join(texts) for texts in stored.values()] == ["\n".join(frames)] * 2


def test_busy_pipe_does_not_hold_back_a_quiet_container() -> None:
    def chunks() -> Iterator[bytes]:
        yield b"db-1  | ERROR a\n"
        for _ in range(100):
            yield b""
            time.sleep(0.05)
            yield b"web-1  | INFO b\n"
        pytest.fail("nothing was sent in 5 s")

    batch = Batch()
    assert any(convert_chunks(chunks(), batch, SOURCE, None))
    assert batch.records[0].json()["message"] == "ERROR a"


@pytest.mark.real
def test_busy_file_is_sent_and_resumed(cute_cluster, tmp_path: Path) -> None:
    log = cute_cluster.client()
    path = tmp_path / "compose.log"
    write(path, ["db-1  | ERROR a", "web-1  | INFO b", "db-1  | \tat A.b()"])
    expected = ["ERROR a\n\tat A.b()", "INFO b"]

    def sender(follow: bool) -> FileSender:
        return FileSender(log, "logs", SOURCE, [str(path)], create=True, follow=follow, warn=print)

    def grow_and_send() -> int:
        expected.append(f"INFO {len(expected)}")
        write(path, [f"web-1  | {expected[-1]}"])
        follower.send_round()
        return follower.counts["stored"]

    with closing(sender(follow=True)) as follower:
        until_blocking(grow_and_send)
    assert len(expected) < 4000  # it did not wait for a full window
    with closing(sender(follow=False)) as once:
        once.run()
    assert messages(log) == expected


@pytest.mark.real
async def test_note_names_the_option_once(tmp_path: Path) -> None:
    write(tmp_path / "a.log", ["web-1  | ERROR a"] * 3)
    words = ("ship", "logs", str(tmp_path / "a.log"), "--dry-run")
    plain = await cute_here(*words)
    assert (plain.code, plain.stderr.count("--compose")) == (0, 1)
    assert b'"message":"web-1  | ERROR a"' in plain.stdout
    done = await cute_here(*words, "--compose")
    assert (done.stderr, done.stdout.count(b'"service":"web"')) == ("", 3)
    assert (await cute_here("ship", "logs", "--journal", "--compose")).code == 2


def test_columns_of_other_programs_get_no_note() -> None:
    for text in (f"db  | {STAMP} a", "db  | ERROR a", "web_1 | a"):
        assert is_compose_line(text.encode())
    for text in (f"INFO     | {TIME} a", "2025-01-31 | a", "name  | count", "shop | INFO | a"):
        assert not is_compose_line(text.encode())
