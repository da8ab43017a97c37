"""The steady clock hides stalls and nothing else, and only tests on one event loop get it."""

from __future__ import annotations

import asyncio
import ctypes
import os
import subprocess
import threading
import time
from time import monotonic

import pytest

from cute_logger.client.consumer import held_lease
from cute_logger.replication.runtime import clock
from support.steady_clock import (
    STEP_S_MAX,
    TESTS,
    is_steady_by_default,
    steady_time,
    steady_time_while_alone,
)

pytestmark = pytest.mark.interpreter

STALL_S = 0.25


def stall() -> None:
    """Stop all threads: this call keeps the interpreter's lock."""
    ctypes.PyDLL(None).usleep(int(STALL_S * 1e6))


def readings() -> list[float]:
    return [time.monotonic(), monotonic(), clock.now(), held_lease.uptime_s()]


def test_stall_is_hidden_from_each_clock_until_the_block_ends() -> None:
    with steady_time():
        true_before = time.perf_counter()
        before = readings()
        stall()
        after = readings()
        true_s = time.perf_counter() - true_before
    for start, end, later in zip(before, after, readings(), strict=True):
        assert 0 <= end - start < true_s - STALL_S / 2
        assert later - start >= STALL_S


def test_time_passes_while_a_test_blocks() -> None:
    def sleep_counts() -> bool:
        began = time.monotonic()
        time.sleep(10 * STEP_S_MAX)
        return time.monotonic() - began > 3 * STEP_S_MAX

    with steady_time():
        assert any(sleep_counts() for _ in range(100))  # a true stall may fall into a sleep


async def test_time_stops_with_the_loop_of_a_test_that_requests_it(steady_clock: None) -> None:
    began = time.monotonic()
    time.sleep(STALL_S)  # noqa: ASYNC251
    assert time.monotonic() - began < STALL_S / 2
    await asyncio.sleep(STALL_S)
    assert time.monotonic() - began > STALL_S


def fork() -> None:
    if (pid := os.fork()) == 0:
        os._exit(0)
    os.waitpid(pid, 0)


# Earlier tests may have left threads.
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("start", [fork, lambda: subprocess.run(["true"])], ids=["fork", "run"])
def test_another_process_ends_the_default_clock(start) -> None:
    true_monotonic, threads = time.monotonic, {*threading.enumerate()}
    with steady_time_while_alone():
        assert time.monotonic is not true_monotonic
        start()
        assert time.monotonic is true_monotonic
        assert {*threading.enumerate()} <= threads


async def coroutine() -> None:
    pass


@pytest.mark.parametrize(
    ("file", "test", "expected"),
    [
        ("client/test_produce_retries.py", coroutine, True),
        ("client/test_produce_retries.py", stall, False),
        ("client/test_processes.py", coroutine, False),
        ("client/test_sync_client.py", coroutine, False),
        ("client/eventsourcing/test_replaced_streams.py", coroutine, False),
        ("cluster/test_any_node.py", coroutine, False),
    ],
)
def test_default_is_for_tests_on_one_event_loop(file: str, test: object, expected: bool) -> None:
    assert is_steady_by_default(TESTS / file, test) is expected
