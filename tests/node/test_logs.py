from __future__ import annotations

import errno
import json
import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cute_logger.common.rate_limit import rate_limited
from cute_logger.node.log_queue import QUEUED_LINES_MAX
from cute_logger.node.logs import (
    LINES_KEPT,
    QUIET_S,
    LoopErrors,
    RateLimit,
    RecentLogHandler,
    extra_fields,
)

pytestmark = pytest.mark.slow

NO_FILE = {"exception": OSError(errno.EMFILE, "too many open files"), "socket": object()}


ROTATED = """
import os, sys
from cute_logger.node.logs import LogFiles
files = LogFiles()
print("before", file=sys.stderr, flush=True)
os.rename("node.log", "node.log.1")
files.follow()
files.follow()
print("after", file=sys.stderr, flush=True)
"""


@pytest.mark.real
def test_log_file_is_reopened_after_rotation(tmp_path: Path) -> None:
    with (tmp_path / "node.log").open("ab") as log:
        subprocess.run([sys.executable, "-c", ROTATED], cwd=tmp_path, stderr=log, check=True)
    assert (tmp_path / "node.log.1").read_text() == "before\n"
    assert (tmp_path / "node.log").read_text() == "after\n"


FLOOD = """
import logging, sys, threading, warnings
from cute_logger.node import log_queue, logs
logs.queue_stderr()
logs.configure_logging("info", "text")
logs.configure_logging("info", "json")
for number in range(2 * log_queue.QUEUED_LINES_MAX):
    logging.info("line", extra={"number": number})
"""
READ_LATE = """
log_queue.DRAIN_S = 60
print(logs.dropped_lines(), flush=True)
logging.critical("last")
"""
OTHER_OUTPUT = """
warnings.warn("a warning")
print("text", file=sys.stderr, flush=True)
logging.info("%d", "a wrong argument")
thread = threading.Thread(target=lambda: 1 / 0)
thread.start()
thread.join()
class Late:
    def __del__(self): raise KeyError("x" * 5000)  # more than the pipe has room for
Late()
sys.modules["logging"].late = Late()
raise ValueError
"""


@pytest.mark.real
@pytest.mark.parametrize("is_blocking", [True, False])
def test_lines_beyond_the_queue_are_counted_and_the_last_ones_kept(is_blocking: bool) -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, is_blocking)
    command = [sys.executable, "-c", FLOOD + READ_LATE]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=writing) as child,
        open(reading) as pipe,
    ):
        os.close(writing)
        dropped = int(child.stdout.readline())
        *lines, last = map(json.loads, pipe)
    numbers = [each["number"] for each in lines if each["event"] == "line"]
    reported = sum(each["lines"] for each in lines if each["event"] != "line")
    assert 0 < dropped <= reported == 2 * QUEUED_LINES_MAX - len(numbers)
    assert numbers == sorted(set(numbers))
    assert (numbers[-1], last["event"]) == (2 * QUEUED_LINES_MAX - 1, "last")


@pytest.mark.real
def test_warnings_and_tracebacks_do_not_wait_for_stderr() -> None:
    reading, writing = os.pipe()
    with open(reading), open(writing, "w") as pipe:
        done = subprocess.run([sys.executable, "-c", FLOOD + OTHER_OUTPUT], stderr=pipe, timeout=60)
    assert done.returncode == 1


@pytest.mark.real
def test_the_traceback_of_a_crash_passes_the_queue() -> None:
    program = "from cute_logger.node.logs import queue_stderr; queue_stderr(); raise KeyError('é')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True)
    assert done.stderr.decode().endswith("KeyError: 'é'\n")


class Loop:
    def __init__(self) -> None:
        self.now = 1000.0
        self.others: list[dict[str, Any]] = []

    def time(self) -> float:
        return self.now

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.others.append(context)


def test_accept_failures_are_logged_with_rate_limiting(caplog: pytest.LogCaptureFixture) -> None:
    loop, handle = Loop(), LoopErrors()
    with caplog.at_level(logging.ERROR):
        for _ in range(1000):
            handle(loop, NO_FILE)
        loop.now += QUIET_S
        handle(loop, NO_FILE)
    assert [record.attempts for record in caplog.records] == [1, 1000]
    assert loop.others == []


def test_other_event_loop_errors_are_logged_as_usual() -> None:
    loop, handle = Loop(), LoopErrors()
    others: list[dict[str, Any]] = [
        {"message": "a task failed", "exception": ValueError()},
        {"message": "a file", "exception": NO_FILE["exception"]},
    ]
    for context in others:
        handle(loop, context)
    assert loop.others == others


def test_errors_caused_by_unknown_clients_are_rate_limited_with_a_count() -> None:
    limit = RateLimit()

    def passes(second: float, event: str, name: str = "cute_logger.x") -> dict[str, Any] | None:
        record = logging.makeLogRecord({"name": name, "msg": event, "created": 1000 + second})
        if event in ("refused a connection", "request failed"):
            vars(record).update(rate_limited())
        return extra_fields(record) if limit.filter(record) else None

    assert passes(0, "refused a connection") == {}
    assert passes(1, "refused a connection") is passes(9, "refused a connection") is None
    assert passes(9, "request failed") == passes(9, "became leader") == {}
    assert passes(9, "became leader") == {}
    assert passes(10, "refused a connection") == {"untold": 2}
    assert passes(20, "refused a connection") == {}
    assert passes(20, "Unhandled exception", "aiohttp.server") == {}
    assert passes(21, "Error handling request", "aiohttp.server") is None


def test_frequent_events_do_not_displace_rare_ones() -> None:
    lines = RecentLogHandler()
    for number in range(3 * LINES_KEPT):
        routine = ("retention removed records", "audit event")[number % 2]
        lines.emit(
            logging.makeLogRecord({"msg": routine if number else "became leader", "n": number})
        )
    kept = [line.facts["n"] for line in lines.since(0)]
    assert kept == [0, *range(2 * LINES_KEPT + 1, 3 * LINES_KEPT)]
