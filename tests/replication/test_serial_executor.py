"""The loop waits for a job until a timeout; the result is delivered once, in one of two ways."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import AsyncIterator
from concurrent.futures import Future
from functools import partial

import pytest

from cute_logger.replication.runtime.runtime import SerialExecutor, WorkerThread

pytestmark = pytest.mark.real

DEADLINE_S = 60.0


@pytest.fixture
async def thread() -> AsyncIterator[SerialExecutor]:
    thread = SerialExecutor(asyncio.get_running_loop(), WorkerThread.WAL)
    yield thread
    thread.close()


def never(future: Future[int]) -> None:
    raise AssertionError("the result was returned already")


async def test_a_quick_job_ends_while_the_loop_waits(thread: SerialExecutor) -> None:
    ended = thread.finish(lambda: 7, never, DEADLINE_S)
    assert ended is not None
    assert ended.result() == 7
    await asyncio.sleep(0)


async def test_quick_job_exception_is_raised_by_its_result(thread: SerialExecutor) -> None:
    ended = thread.finish(lambda: 1 // 0, never, DEADLINE_S)
    assert ended is not None
    with pytest.raises(ZeroDivisionError):
        ended.result()


async def test_hung_job_blocks_the_loop_no_longer_than_the_limit(
    thread: SerialExecutor,
) -> None:
    goes_on = threading.Event()
    late: asyncio.Future[Future[bool]] = asyncio.Future()
    assert thread.finish(partial(goes_on.wait, DEADLINE_S), late.set_result, 0.001) is None
    assert not late.done()
    goes_on.set()
    async with asyncio.timeout(DEADLINE_S):
        assert (await late).result()


async def test_job_ending_at_the_timeout_is_reported_once(
    thread: SerialExecutor,
) -> None:
    """Most timeouts race with the job's end; one in a hundred is zero, and one is very long."""
    rng = random.Random(1)
    heard: list[int] = []
    late = 0
    for number in range(2000):
        spins = rng.randrange(2000)
        ended = thread.finish(
            lambda number=number, spins=spins: number + 0 * sum(range(spins)),  # type: ignore[misc]
            lambda future: heard.append(future.result()),
            {0: 0.0, 1: DEADLINE_S}.get(number % 100, 0.00002),
        )
        if ended is None:
            late += 1
        else:
            heard.append(ended.result())
    async with asyncio.timeout(DEADLINE_S):
        while len(heard) < 2000:
            await asyncio.sleep(0.001)
    assert sorted(heard) == list(range(2000))
    assert 0 < late < 2000
