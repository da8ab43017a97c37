"""A job's last attempt takes turns with the other workers of its process."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import ExitStack
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Client
from cute_logger.client.work import suspects, turns
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

LAST: dict[str, Any] = {"group": "g", "attempts": 2, "dead_letters": "dead"}
A_WHILE_S = 0.2


@pytest.fixture
async def log(node: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """A client; the job in `risky` has lost two leases, so its next attempt is the last."""
    monkeypatch.setattr(turns, "ALONE_S", 3600.0)
    monkeypatch.setattr(turns, "WAIT_S", 3600.0)
    async with AsyncClient(node.config.http_url) as log, asyncio.timeout(DEADLINE_S):
        for stream in ("risky", "healthy", "dead"):
            await log.create_stream(stream)
        await log.produce("risky", "suspect")
        await log.produce("healthy", ["a", "b"])
        await take_and_fall_silent(log, "risky", 1)
        yield log


async def take_and_fall_silent(log: AsyncClient, stream: str, count: int) -> None:
    exchange = log.work(stream, group="g", ttl=1)._exchange
    exchange._options["ttl_ms"] = 1

    async def has_taken() -> bool:
        return len((await exchange.send_reports([], take=count)).jobs) == count

    await until(has_taken)
    for record in await log.read(stream):
        assert await exchange.claim_first_rerun("g", stream, record)


async def is_waiting(task: asyncio.Future[Any], seconds: float = A_WHILE_S) -> bool:
    await until(lambda: task.done() or turns._queue)
    await asyncio.wait([task], timeout=seconds)
    return not task.done()


async def test_last_attempt_and_a_worker_on_another_thread_wait_for_each_other(
    node: Any, log: AsyncClient
) -> None:
    other = Client(node.config.http_url)
    try:
        healthy = await asyncio.to_thread(other.work("healthy", group="g").__enter__)
        async with log.work("risky", **LAST) as risky:
            with await asyncio.to_thread(next, healthy):
                last = asyncio.ensure_future(anext(risky))
                assert await is_waiting(last)
            async with await last as job:
                assert job.is_suspect
                second = asyncio.create_task(asyncio.to_thread(next, healthy))
                assert await is_waiting(second)
            with await second as job:
                assert (job.record.value, job.attempt) == (b"b", 1)
        await asyncio.to_thread(healthy.__exit__, None, None, None)
    finally:
        await asyncio.to_thread(other.close)
    assert await log.committed_offset("g", "risky") == 1
    assert await log.committed_offset("g", "healthy") == 2
    assert not turns._queue


@pytest.mark.parametrize("limit", ["ALONE_S", "WAIT_S"])
@pytest.mark.parametrize("order", [1, -1], ids=["last attempt first", "last attempt second"])
async def test_jobs_that_await_each_other_run_together_after_the_limit(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch, limit: str, order: int
) -> None:
    async with log.work("risky", **LAST) as risky, log.work("healthy", group="g") as healthy:
        first, second = [risky, healthy][::order]
        async with await anext(first):
            awaited = asyncio.ensure_future(anext(second))
            assert await is_waiting(awaited)
            monkeypatch.setattr(turns, limit, 0.0)
            async with await awaited:
                pass
    assert await log.committed_offset("g", "risky") == 1
    assert await log.committed_offset("g", "healthy") == 1


async def test_other_workers_get_a_turn_between_two_last_attempts(log: AsyncClient) -> None:
    await log.create_stream("two")
    await log.produce("two", ["suspect", "another"])
    await take_and_fall_silent(log, "two", 2)
    async with log.work("two", **LAST) as risky, log.work("healthy", group="g") as healthy:
        async with await anext(risky):
            waiting = asyncio.ensure_future(anext(healthy))
            await until(lambda: len(turns._queue) == 2)
        last = asyncio.ensure_future(anext(risky))
        async with await waiting:
            assert await is_waiting(last)
        async with await last as job:
            assert job.is_suspect


@pytest.mark.parametrize("slow", ["healthy", "suspects"])
async def test_worker_keeps_its_turn_for_as_long_as_it_has_waited(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch, slow: str
) -> None:
    """With one job for each turn, a queue of fast jobs would run at the pace of the slow one."""
    monkeypatch.setattr(turns, "GAP_S", 3600.0)
    await log.create_stream("suspects")
    await log.produce("suspects", ["suspect"] * 5)
    await log.produce("healthy", ["c", "d", "e"])
    await take_and_fall_silent(log, "suspects", 5)
    async with log.work("suspects", **LAST) as risky, log.work("healthy", group="g") as healthy:
        first, second = (healthy, risky) if slow == "healthy" else (risky, healthy)
        async with await anext(first):
            waiting = asyncio.ensure_future(anext(second))
            await until(lambda: second._turns._own)
            second._turns._own.asked_at -= 600
        async with await waiting:
            behind = asyncio.ensure_future(anext(first))
            await until(lambda: first._turns._own and first._turns._own.is_waiting)
        for _ in range(3):
            async with await anext(second):
                assert not behind.done()
        monkeypatch.setattr(turns, "GAP_S", 0.0)  # it begins no further job
        async with await behind:
            pass


async def test_ordinary_jobs_after_a_last_attempt_keep_no_other_worker_waiting(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "GAP_S", 3600.0)
    async with log.work("risky", **LAST) as risky, log.work("healthy", group="g") as healthy:
        async with await anext(healthy):
            last = asyncio.ensure_future(anext(risky))
            await until(lambda: risky._turns._own)
            risky._turns._own.asked_at -= 600
        async with await last:
            await log.produce("risky", "ordinary")
        async with await anext(risky), await anext(healthy) as job:
            assert job.record.value == b"b"


@pytest.mark.parametrize("count", [2, 3, 8])
async def test_kept_turns_of_all_workers_end_before_the_longest_wait(count: int) -> None:
    """After that wait, a last attempt would run beside another job."""
    workers, kept_s = [turns.Turns(list) for _ in range(count)], 0.0
    with ExitStack() as stack:
        for worker in workers:
            stack.enter_context(worker.joined())
        for worker in workers:
            turn = worker.ask(None)
            turn.asked_at -= turns.WAIT_S
            await worker.wait_for(turn)
            kept_s += turn.kept_until - turn.busy_at
    assert kept_s == pytest.approx(turns.ALONE_S)


async def test_waiting_last_attempt_keeps_its_lease(log: AsyncClient) -> None:
    async with log.work("risky", ttl=3, **LAST) as risky, log.work("healthy", group="g") as healthy:
        async with await anext(healthy):
            last = asyncio.ensure_future(anext(risky))
            assert await is_waiting(last)
            held = risky._suspects.waiting[0]
            ends_at = held.ends_at
            await until(lambda: held.ends_at > ends_at + 1.5, "renewals")
        async with await last as job:
            assert job is held


async def test_last_attempt_does_not_count_as_begun_while_it_waits(
    node: Any, log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other worker starts after the request for the job, and may crash the process."""
    risky, has_company = log.work("risky", **LAST), asyncio.Event()
    send_reports, asked = risky._exchange.send_reports, asyncio.Event()

    async def send_late(*args: Any, **options: Any) -> Any:
        asked.set()
        await has_company.wait()
        return await send_reports(*args, **options)

    monkeypatch.setattr(risky._exchange, "send_reports", send_late)
    async with risky:
        last = asyncio.ensure_future(anext(risky))
        await asked.wait()
        async with log.work("healthy", group="g") as healthy, await anext(healthy):
            has_company.set()
            assert await is_waiting(last)
            queue = node.replica._engine.machine.groups.jobs.find("g", "risky")
            assert not queue.open[0].is_begun
        async with await last as job:
            assert (job.is_suspect, job.attempt) == (True, 2)


async def test_worker_that_leaves_ends_its_turn(log: AsyncClient) -> None:
    async with log.work("healthy", group="g") as healthy:
        async with await anext(healthy), log.work("risky", **LAST) as risky:
            last = asyncio.ensure_future(anext(risky, None))
            assert await is_waiting(last)
        assert await last is None
        assert (await anext(healthy)).record.value == b"b"


async def test_worker_with_another_process_id_does_not_wait(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The child of a fork has its parent's tables, and simulated processes share theirs."""
    async with log.work("risky", **LAST) as risky, await anext(risky):
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: 0)
            healthy = log.work("healthy", group="g")
        async with healthy:
            job = await anext(healthy)
    assert job.record.value == b"a"


async def test_last_attempt_waits_for_a_job_that_is_about_to_be_entered(log, monkeypatch) -> None:
    monkeypatch.setattr(suspects, "ENTERING_S", 3600.0)
    monkeypatch.setattr("cute_logger.client.work.worker.IDLE_S", 3600.0)
    async with log.work("healthy", **LAST) as jobs:
        first = await anext(jobs)
        await take_and_fall_silent(log, "healthy", 1)
        last_attempt = asyncio.ensure_future(anext(jobs))
        await until(lambda: jobs._suspects.waiting or last_attempt.done())
        await asyncio.sleep(A_WHILE_S)
        has_waited = not last_attempt.done()
        with first:
            pass
        assert (await last_attempt).is_suspect
    assert has_waited
