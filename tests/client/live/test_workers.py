"""Workers in both clients: `async with log.work(…)`, and its blocking equivalent."""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    ClientUnusable,
    IdempotencyConflict,
    LeaseLost,
    Record,
    TxAppend,
    UnknownStream,
)
from cute_logger.client.work import job as jobs_module
from cute_logger.client.work import worker as worker_module
from cute_logger.client.work.exchange import Report
from cute_logger.replication.engine.engine import TICK_S
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("form")]


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("jobs")
        await client.create_stream("dead")
        yield client


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry failed jobs without a delay."""
    monkeypatch.setattr(jobs_module, "LONGEST_PAUSE_S", 0)


@pytest.mark.quick
async def test_workers_share_a_stream(log: AsyncClient) -> None:
    values = [b"%d" % number for number in range(2000)]
    for start in range(0, 2000, 500):
        await log.produce("jobs", [*values[start : start + 500]])
    done: Counter[bytes] = Counter()

    async def run() -> None:
        async with log.work("jobs", group="g") as jobs:
            async for job in jobs:
                async with job:
                    assert (job.attempt, job.record.headers) == (1, {})
                    done[job.record.value or b""] += 1
                if done.total() == 2000:
                    for each in workers:
                        each.cancel()

    workers = [asyncio.create_task(run()) for _ in range(3)]
    await asyncio.gather(*workers, return_exceptions=True)
    assert done == Counter(values)
    (place,) = (await log.group("g")).streams
    assert (place.offset, place.lag) == (2000, 0)


async def test_all_open_jobs_are_listed(log: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cute_logger.client.api.jobs.PAGE_JOBS", 2)
    await log.produce("jobs", ["a"] * 5)
    await log.work("jobs", group="g")._exchange.send_reports([], take=5)
    for options, count in (({}, 5), ({"limit": 3}, 3), ({"offset": 1}, 4)):
        found = await log.jobs("jobs", "g", **options)
        assert [job.offset for job in found] == [*range(5)][options.get("offset", 0) :][:count]


@pytest.mark.quick
async def test_failed_job_is_retried_and_ends_as_a_dead_letter(
    log: AsyncClient, impatient: None
) -> None:
    await log.produce("jobs", ["good", "bad"])
    seen = []
    async with log.work("jobs", group="g", attempts=2, dead_letters="dead") as jobs:
        async for job in jobs:
            async with job:
                seen.append((job.record.value, job.attempt))
                if job.record.value == b"bad":
                    raise ValueError("no such thing")
            if job.attempt == 2:
                break
    assert seen == [(b"good", 1), (b"bad", 1), (b"bad", 2)]
    (letter,) = await log.read("dead")
    assert letter.value == b"bad"
    assert letter.headers["cute-error"] == "ValueError: no such thing"
    assert (await log.group("g")).streams[0].lag == 0
    assert [(await log.resend("dead", 0)).duplicate for _ in range(2)] == [False, True]
    assert [record.value for record in await log.read("jobs")] == [b"good", b"bad", b"bad"]


async def test_lost_first_response_does_not_make_a_dead_letter_of_a_job_that_never_ran(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await log.produce("jobs", "only")
    call, lost = log._caller.call, []

    async def lose_first_jobs(*arguments: Any) -> Any:
        response = await call(*arguments)
        if not lost and getattr(response, "jobs", None):
            lost.append(response)
            return await call(*arguments)
        return response

    monkeypatch.setattr(log._caller, "call", lose_first_jobs)
    async with log.work("jobs", group="g", attempts=1, dead_letters="dead", ttl=1) as jobs:
        ran = asyncio.ensure_future(anext(jobs))
        async with asyncio.timeout(60):
            while not (ran.done() or await log.read("dead")):
                await asyncio.sleep(0.02)
        ran.cancel()
        assert await log.read("dead") == []
        assert (len(lost), ran.result().record.value) == (1, b"only")


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (ValueError("half \ud83d"), "ValueError: half \\ud83d"),
        (ValueError("x" * 9_000_000), "ValueError: " + "x" * 488),
        (Unprintable(), "Unprintable"),
    ],
    ids=["surrogate", "huge", "unprintable"],
)
async def test_any_exception_becomes_a_dead_letter(
    log: AsyncClient, error: Exception, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("ERROR", "cute_logger")  # pytest-xdist cannot send a log with a surrogate
    await log.produce("jobs", "bad")
    async with log.work("jobs", group="g", attempts=1, dead_letters="dead") as jobs:
        async for job in jobs:
            async with job:
                raise error
            break
    (letter,) = await log.read("dead")
    assert letter.headers["cute-error"] == text


async def test_job_output_is_written_once(log: AsyncClient) -> None:
    await log.produce("jobs", ["a", "b"])
    async with log.work("jobs", group="g") as jobs:
        job = await anext(jobs)
        async with job:
            for _ in range(2):  # as after an answer that was lost
                receipt = await jobs.transact(job, [TxAppend("dead", "made")])
            assert receipt.duplicate
            raise ValueError("too late: it is done")
        async with await anext(jobs) as job:
            await log.work("jobs", group="g")._exchange.send_reports([job.said("returned")])
            with pytest.raises(LeaseLost):
                await jobs.transact(job, [TxAppend("dead", "never")])
    assert [record.value for record in await log.read("dead")] == [b"made"]
    assert (await log.group("g")).streams[0].offset == 1  # the second one is free again


async def test_job_completed_by_a_transaction_may_exit_after_its_worker(log: AsyncClient) -> None:
    await log.produce("jobs", "a")
    async with AsyncExitStack() as later, log.work("jobs", group="g") as jobs:
        job = await later.enter_async_context(await anext(jobs))
        await jobs.transact(job, [TxAppend("dead", "made")])
    assert (await log.group("g")).streams[0].lag == 0


async def test_unstarted_jobs_are_released_immediately(log: AsyncClient) -> None:
    await log.produce("jobs", ["a", "b", "c", "d", "e", "f"])
    async with log.work("jobs", group="g") as jobs:
        async for job in jobs:
            async with job:
                pass
            if job.record.value == b"c":
                break
    async with log.work("jobs", group="g") as jobs:
        rest = [await anext(jobs) for _ in range(3)]
    assert [(job.record.value, job.attempt) for job in rest] == [(b"d", 1), (b"e", 1), (b"f", 1)]


async def test_job_may_outlast_its_ttl(log: AsyncClient) -> None:
    await log.produce("jobs", "slow")
    async with log.work("jobs", group="g", ttl=2) as jobs, await anext(jobs):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(2.5), log.work("jobs", group="g") as others:
                await anext(others)
    assert (await log.group("g")).streams[0].lag == 0


async def test_worker_with_a_slow_job_leaves_other_jobs_to_other_workers(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    monkeypatch.setattr(worker_module, "IDLE_S", 0.05)
    async with log.work("jobs", group="g") as slow:
        slow._ahead = 10
        await log.produce("jobs", ["a", "b", "c"])
        # After a stall of `IDLE_S`, the slow worker may get another job than the first.
        async with await anext(slow) as held, log.work("jobs", group="g") as quick:
            found = [(await anext(quick)).record.value for _ in range(2)]
    if form == "topic":
        found.sort()  # the slow worker's waiting poll may get a job back, and return it again
    assert found == [value for value in (b"a", b"b", b"c") if value != held.record.value]


async def test_keys_are_done_in_order_by_many_tasks(log: AsyncClient) -> None:
    records = [Record(b"%d" % number, b"k%d" % (number % 5)) for number in range(60)]
    await log.produce("jobs", [*records])
    order: dict[bytes | None, list[int]] = {}
    running: set[bytes | None] = set()

    async with log.work("jobs", group="g") as jobs:

        async def run() -> None:
            async for job in jobs:
                async with job:
                    assert job.record.key not in running
                    running.add(job.record.key)
                    await asyncio.sleep(0.001)
                    order.setdefault(job.record.key, []).append(int(job.record.value or b""))
                    running.discard(job.record.key)
                if sum(map(len, order.values())) == 60:
                    jobs.stop()

        await asyncio.gather(*(run() for _ in range(8)))
    assert len(order) == 5
    assert all(numbers == sorted(numbers) for numbers in order.values())


async def test_errors_that_prevent_job_delivery_are_raised(log: AsyncClient) -> None:
    for options, error in (
        ({"stream": "nowhere", "group": "g"}, UnknownStream),
        (
            {"stream": "jobs", "group": "g", "attempts": 1, "dead_letters": "nowhere"},
            UnknownStream,
        ),
    ):
        async with log.work(**options) as jobs:
            with pytest.raises(error):
                await anext(jobs)
    await log.lease("h", "jobs")
    async with log.work("jobs", group="h") as jobs:
        with pytest.raises(LeaseLost):
            await anext(jobs)
    with pytest.raises(ValueError, match="must be given together"):
        log.work("jobs", group="g", attempts=3)


async def test_threads_share_a_worker(node: Any, log: AsyncClient) -> None:
    await log.produce("jobs", [b"%d" % number for number in range(500)])
    done: list[bytes | None] = []

    def work() -> None:
        with (
            Client([node.config.http_url]) as client,
            client.work("jobs", group="g") as jobs,
        ):

            def run() -> None:
                for job in jobs:
                    with job:
                        done.append(job.record.value)
                    if len(done) == 500:
                        jobs.stop()

            threads = [threading.Thread(target=run) for _ in range(3)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

    await asyncio.to_thread(work)
    assert Counter(done) == Counter(b"%d" % number for number in range(500))
    assert (await log.group("g")).streams[0].lag == 0


async def test_paused_worker_starts_no_job_that_may_be_reassigned(
    node: Any, log: AsyncClient
) -> None:
    await log.produce("jobs", ["a", "b"])
    is_asleep, is_awake = threading.Event(), threading.Event()

    def work() -> list[bytes | None]:
        with Client([node.config.http_url]) as log, log.work("jobs", group="g", ttl=0.5) as jobs:
            jobs._worker._ahead = 2
            assert next(jobs).record.value == b"a"
            log._thread.call_later(0, lambda: is_asleep.set() or is_awake.wait())
            is_awake.wait()
            threading.Timer(0.2, jobs.stop).start()
            return [job.record.value for job in jobs]

    async with asyncio.timeout(60):
        sleeping = asyncio.create_task(asyncio.to_thread(work))
        await asyncio.to_thread(is_asleep.wait)
        async with log.work("jobs", group="g") as others:
            for _ in range(2):
                async with await anext(others):
                    pass
        is_awake.set()
        assert await sleeping == []


async def test_job_ending_after_its_worker_reports_redelivery(node: Any, log: AsyncClient) -> None:
    await log.produce("jobs", ["a", "b"])
    async with log.work("jobs", group="g") as jobs:
        job = await anext(jobs)
        job.__enter__()
    with pytest.raises(ClientUnusable, match="offset 0"):
        job.__exit__(None, None, None)

    def close_within() -> None:
        with Client([node.config.http_url]) as log, log.work("jobs", group="g") as jobs:
            job = next(jobs)
            with pytest.raises(ClientUnusable, match="will be redelivered"), job:
                log.close()

    with pytest.raises(ClientUnusable):
        await asyncio.to_thread(close_within)


async def test_unstarted_jobs_are_forgotten(log: AsyncClient) -> None:
    await log.produce("jobs", ["a"])
    async with asyncio.timeout(60), log.work("jobs", group="g", ttl=0.3) as jobs:
        job = await anext(jobs)
        assert jobs._held
        while jobs._held:
            await asyncio.sleep(0.01)
        with pytest.raises(LeaseLost), job:
            pass


async def test_until_empty_does_due_jobs_and_retries_and_leaves_delayed_ones(
    log: AsyncClient,
) -> None:
    async with asyncio.timeout(60):
        async with log.work("jobs", group="g", until_empty=True) as jobs:
            assert [job async for job in jobs] == []
        await log.wait_for_jobs("jobs", "g")
        await log.produce("jobs", ["bad", "first"])
        waiting, seen = asyncio.create_task(log.wait_for_jobs("jobs", "g")), []
        options: dict[str, Any] = {"attempts": 2, "dead_letters": "dead", "until_empty": True}
        async with log.work("jobs", group="g", **options) as jobs:
            async for job in jobs:
                async with job:
                    seen.append(job.record.value)
                    if job.record.value == b"bad":
                        raise ValueError("a bad job")
                    if job.record.value == b"first":
                        await jobs.transact(job, [TxAppend("jobs", "second")])
        assert sorted(seen) == [b"bad", b"bad", b"first", b"second"]
        await waiting
        await log.produce("jobs", "tomorrow", delay=timedelta(days=1))
        async with log.work("jobs", group="g", **options) as jobs:
            assert [job async for job in jobs] == []
    for group in ("g", "unknown"):
        with pytest.raises(TimeoutError, match="the end is at 4"):
            await log.wait_for_jobs("jobs", group, timeout=0.02)


async def test_delayed_jobs_never_come_early(log: AsyncClient) -> None:
    """Apply counts a delay from the last `Tick`, here 30 ms before the jobs are offered."""
    async with log.producer("jobs") as producer:
        for number in range(60):
            await producer.send(b"", delay=0.3 + number / 300)
    await asyncio.sleep(0.06)
    await log.produce("dead", "tick")
    await asyncio.sleep(0.03)
    early_ms: list[float] = []
    exchange = log.work("jobs", group="g")._exchange
    async with asyncio.timeout(60):
        while len(early_ms) < 60:
            # A report is always proposed, so apply looks for due jobs at every `Tick`.
            taken = await exchange.send_reports([Report(0, 0, "kept")], take=100)
            now_ms = time.time() * 1000
            early_ms += [int(each.headers["cute-not-before"]) - now_ms for _, each in taken.jobs]
    assert max(early_ms) <= 0


async def test_transaction_delays_jobs_and_can_be_retried(log: AsyncClient) -> None:
    earliest = time.time() * 1000 + 60_000
    appends = [TxAppend("jobs", ["x", "y"], delay=60), TxAppend("jobs", json=1, delay=60)]
    for _ in range(2):
        await log.transact(appends, idempotency_key="k")
    records = await log.read("jobs")
    assert [record.value for record in records] == [b"x", b"y", b"1"]
    assert all(int(record.headers["cute-not-before"]) >= earliest for record in records)


async def test_delay_replaces_the_header_and_is_idempotent(log: AsyncClient) -> None:
    record = Record(b"x", headers={"Cute-Not-Before": "2030-01-01T00:00:00Z", "a": "b"})
    before_ms = time.time() * 1000
    await log.produce("jobs", [record, "y"], delay=60, idempotency_key="k")
    first, second = await log.read("jobs")
    assert first.headers == {"a": "b", **second.headers}
    assert before_ms <= int(second.headers["cute-not-before"]) - 60_000 <= time.time() * 1000 + 1
    assert (await log.produce("jobs", [record, "y"], delay=61, idempotency_key="k")).duplicate
    with pytest.raises(IdempotencyConflict):
        await log.produce("jobs", [record, "z"], delay=60, idempotency_key="k")
    for wrong in ("5m", True, float("nan"), float("inf")):
        with pytest.raises((TypeError, ValueError), match="delay: expected"):
            await log.produce("jobs", "x", delay=wrong)


async def _hang(job: Any) -> None:
    async with job:
        await asyncio.Event().wait()


async def _by_wait_for(job: Any) -> None:
    await asyncio.wait_for(_hang(job), 0.01)


async def _by_timeout(job: Any) -> None:
    async with asyncio.timeout(0.01):
        await _hang(job)


async def _by_exit(job: Any) -> None:
    with job:
        sys.exit(2)


@pytest.mark.parametrize("end", [_by_wait_for, _by_timeout, _by_exit])
async def test_timeout_or_exit_counts_as_an_attempt(
    log: AsyncClient, impatient: None, end: Any
) -> None:
    await log.produce("jobs", "slow")
    attempts = []
    async with asyncio.timeout(60):
        with pytest.raises((TimeoutError, SystemExit)):
            async with log.work("jobs", group="g", attempts=3, dead_letters="dead") as jobs:
                await end(await anext(jobs))
        async with log.work("jobs", group="g", attempts=3, dead_letters="dead") as jobs:
            async for job in jobs:
                attempts.append(job.attempt)
                with suppress(TimeoutError, SystemExit):
                    await end(job)
                if len(attempts) == 2:
                    break
    assert (attempts, len(await log.read("dead"))) == ([2, 3], 1)


@pytest.mark.real
async def test_shutdown_does_not_count_as_an_attempt(log: AsyncClient) -> None:
    await log.produce("jobs", "slow")
    begun = asyncio.Event()
    options: dict[str, Any] = {"group": "g", "attempts": 1, "dead_letters": "dead"}

    async def loop(jobs: Any) -> None:
        async for job in jobs:
            begun.set()
            await _hang(job)

    async def work() -> None:
        async with log.work("jobs", **options) as jobs:
            await loop(jobs)

    async def cancel(running: Any) -> None:
        task = asyncio.create_task(running)
        await begun.wait()
        begun.clear()
        task.cancel()
        await asyncio.wait([task])

    def leave_once(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        sys.exit(0)

    async with asyncio.timeout(60):
        await cancel(work())
        async with log.work("jobs", **options) as jobs:
            await cancel(loop(jobs))
        for handler in (lambda *_: sys.exit(0), leave_once):
            before = signal.signal(signal.SIGTERM, handler)
            with pytest.raises(SystemExit):
                async with log.work("jobs", **options) as jobs, await anext(jobs):
                    signal.raise_signal(signal.SIGTERM)
            signal.signal(signal.SIGTERM, before)
        async with log.work("jobs", **options) as jobs:
            assert (await anext(jobs)).attempt == 1


async def test_loop_without_with_is_warned_before_its_job_repeats(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(worker_module, "IDLE_S", 0.02)
    await log.produce("jobs", ["transacted", "forgotten"])
    async with asyncio.timeout(20), log.work("jobs", group="g") as jobs:
        await jobs.transact(await anext(jobs), [])
        await anext(jobs)
        waiting = asyncio.ensure_future(anext(jobs, None))
        while "with job" not in caplog.text:
            await asyncio.sleep(0.01)
    assert await waiting is None
    assert caplog.text.count("was taken but never entered") == 1
    assert "job at offset 1 of stream jobs" in caplog.text


async def test_worker_allows_for_a_lease_that_counts_from_a_stale_log_time(
    log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0.0
    monkeypatch.setattr(worker_module, "uptime_s", lambda: now_s)
    monkeypatch.setattr(jobs_module, "uptime_s", lambda: now_s)
    await log.produce("jobs", "job")
    async with log.work("jobs", group="g", ttl=3) as jobs:
        job = await anext(jobs)
        first_end = job.ends_at
        with job:
            now_s += 100
            await until(lambda: job.ends_at > now_s, "the lease to be renewed")
    assert 2.5 < first_end < 3 - TICK_S
    assert 2.5 < job.ends_at - now_s < 3 - TICK_S
