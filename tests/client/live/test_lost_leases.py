"""In a process with several workers, only a job's second lost lease makes it run alone."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from time import monotonic

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.transport.links.http import HttpPool, NoResponse
from cute_logger.client.work import job as job_module
from cute_logger.client.work import turns
from cute_logger.client.work import worker as worker_module
from cute_logger.client.work.exchange import Exchange
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

HISTORIES = [(attempts, failures) for attempts in (1, 2, 3) for failures in range(attempts)]
"""Each limit of attempts, with each number of exceptions before the first lost lease."""


@pytest.fixture
async def log(node, monkeypatch):
    monkeypatch.setattr(turns, "ALONE_S", 3600.0)
    monkeypatch.setattr(turns, "WAIT_S", 3600.0)
    async with AsyncClient(node.config.http_url) as log, asyncio.timeout(DEADLINE_S):
        for stream in ("reports", "pages", "dead"):
            await log.create_stream(stream)
        yield log


def work_on_reports(log, attempts):
    return log.work("reports", group="g", attempts=attempts, dead_letters="dead", backoff=0, ttl=9)


@asynccontextmanager
async def process(log, attempts):
    async with log.work("pages", group="g") as pages, work_on_reports(log, attempts) as reports:
        reports._free_slots = without_prefetch(reports)
        yield reports, pages


def without_prefetch(worker):
    """A request that outlives its worker could take a job, which would lose another lease."""
    free_slots = worker._free_slots
    return lambda: min(free_slots(), 1) if worker._fetching and not worker._ready else 0


async def lose_lease(log, job):
    """Begin the job, and let its lease end at once."""
    job.__enter__()
    exchange = log.work("reports", group="g", ttl=0.001)._exchange
    await exchange.send_reports([job.said("kept")])


async def fail_then_lose_lease(log, attempts, failures):
    async with process(log, attempts) as (reports, _):
        for _ in range(failures):
            (await anext(reports)).retry()
        await lose_lease(log, await anext(reports))


async def dead_letter_headers(log, attempts):
    async with process(log, attempts) as (reports, _):
        further = asyncio.ensure_future(anext(reports, None))
        await until(lambda: log.committed_offset("g", "reports"))
    assert await further is None
    (letter,) = await log.read("dead")
    return letter.headers["cute-attempts"], letter.headers["cute-error"]


@pytest.mark.parametrize(("attempts", "failures"), HISTORIES)
async def test_job_can_await_another_queue_after_one_lost_lease(log, attempts, failures):
    await log.produce("reports", "May")
    await fail_then_lose_lease(log, attempts, failures)
    async with process(log, attempts) as (reports, pages):
        report = await anext(reports)
        assert (report.is_suspect, report.attempt) == (True, failures + 1)
        assert not pages._turns.must_wait()
        async with report:
            await log.produce("pages", "first")
            async with await anext(pages):
                pass
    assert await log.committed_offset("g", "reports") == 1
    assert not await log.read("dead")


@pytest.mark.parametrize(("attempts", "failures"), HISTORIES)
async def test_job_runs_alone_before_lost_leases_make_it_a_dead_letter(log, attempts, failures):
    await log.produce("reports", "May")
    await fail_then_lose_lease(log, attempts, failures)
    for is_alone in (False, True):
        async with process(log, attempts) as (reports, pages):
            report = await anext(reports)
            assert pages._turns.must_wait() == is_alone
            await lose_lease(log, report)
    assert await dead_letter_headers(log, attempts) == (str(attempts), "its worker fell silent")


@pytest.mark.parametrize(("attempts", "failures"), HISTORIES)
async def test_lost_lease_leaves_the_number_of_failed_runs_unchanged(log, attempts, failures):
    await log.produce("reports", "May")
    await fail_then_lose_lease(log, attempts, failures)
    async with process(log, attempts) as (reports, _):
        for _ in range(attempts - failures):
            (await anext(reports)).retry(reason="no data")
    assert await dead_letter_headers(log, attempts) == (str(attempts), "no data")


async def test_only_worker_of_a_process_gets_no_further_run(log):
    await log.produce("reports", "May")
    await fail_then_lose_lease(log, 1, 0)
    async with work_on_reports(log, 1) as reports:
        await lose_lease(log, await anext(reports))
    assert await dead_letter_headers(log, 1) == ("1", "its worker fell silent")


@pytest.mark.parametrize("was_delayed", [False, True])
async def test_job_runs_alone_if_the_cluster_may_have_forgotten_its_rerun(log, was_delayed):
    now = datetime.now(UTC)
    headers = {"cute-not-before": now.isoformat()} if was_delayed else {}
    await log.produce("reports", "May", timestamp=now - timedelta(days=2), headers=headers)
    await fail_then_lose_lease(log, 1, 0)
    async with process(log, 1) as (reports, pages):
        await anext(reports)
        assert pages._turns.must_wait() != was_delayed


@pytest.mark.parametrize("lost_leases", [1, 2])
async def test_lost_response_to_a_claim_changes_nothing(log, monkeypatch, lost_leases):
    await log.produce("reports", "May")
    for _ in range(lost_leases):
        await fail_then_lose_lease(log, 1, 0)
    request, losses = HttpPool.request, [NoResponse("the connection was closed")]

    async def lose_response(pool, method, node, target, **options):
        response = await request(pool, method, node, target, **options)
        if target.startswith("/v1/tx") and losses:
            raise losses.pop()
        return response

    monkeypatch.setattr(HttpPool, "request", lose_response)
    async with process(log, 1) as (reports, pages):
        await anext(reports)
        assert not losses
        assert pages._turns.must_wait() == (lost_leases == 2)


async def test_claimed_job_is_not_given_back_before_its_loop_takes_it(log, monkeypatch):
    """Its next claim would be a duplicate, as after a second lost lease."""
    await log.produce("reports", "May")
    await fail_then_lose_lease(log, 1, 0)
    monkeypatch.setattr(worker_module, "IDLE_S", 3600.0)
    monkeypatch.setattr(job_module, "monotonic", lambda: monotonic() - 7200)  # fetched long ago
    idle_checks = asyncio.Queue()
    monkeypatch.setattr(Exchange, "pause", lambda *_: idle_checks.get())
    async with process(log, 1) as (reports, pages):
        await reports.fetch()
        for _ in (reports, pages):
            idle_checks.put_nowait(None)
            await until(idle_checks.empty)
        await anext(reports)
        assert not pages._turns.must_wait()
