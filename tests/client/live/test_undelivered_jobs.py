"""Jobs whose response never reaches the program are released at once, and keep their attempts."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress

import pytest

from cute_logger.client import AsyncClient, Client, LeaseLost
from cute_logger.client.transport.links.http import HttpPool, NoResponse
from cute_logger.client.work import worker as worker_module
from cute_logger.common.attempts import ATTEMPT_HEADER, Attempt, Ticket
from support.processes import http
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

OPTIONS = {"group": "g", "ttl": 300, "attempts": 3, "dead_letters": "dead"}
POLL = "0123456789abcdef"


@pytest.fixture
async def log(node, monkeypatch):
    monkeypatch.setattr(worker_module, "ABANDONING_S", DEADLINE_S)
    async with AsyncClient(node.config.http_url) as log, asyncio.timeout(DEADLINE_S):
        await log.create_stream("dead")
        await log.produce("jobs", "a mail", create=True)
        yield log


@pytest.fixture
def faults(monkeypatch):
    """The fates of the next responses with a job: "cut" or "held"."""
    request = HttpPool.request
    faults = []

    async def disturb(*args, **options):
        response = await request(*args, **options)
        if not faults or b"a mail" not in response.body:
            return response
        if faults.pop(0) == "held":
            await asyncio.Event().wait()
        raise NoResponse("the connection was closed")

    monkeypatch.setattr(HttpPool, "request", disturb)
    return faults


@pytest.fixture
def post(node, log):
    async def post(number=None, **body):
        url = f"{node.config.http_url}/v1/groups/g/streams/jobs/jobs"
        body = {"ttl_ms": 300_000} | body
        ticket = Ticket(node.replica.status.term)
        headers = {ATTEMPT_HEADER: str(Attempt(POLL, number, ticket))} if number else {}
        return (await http("POST", url, json=body, headers=headers))[1]

    return post


async def states(log):
    return [(job.state, job.attempts) for job in await log.jobs("jobs", "g")]


@pytest.mark.parametrize("end", ["stop", "cancel"])
async def test_ending_worker_releases_the_job_of_its_request_in_flight(log, faults, end):
    faults.append("held")
    worker = log.work("jobs", **OPTIONS)

    async def work():
        async with worker:
            assert await anext(worker, None) is None

    task = asyncio.create_task(work())
    await until(lambda: not faults)
    assert await states(log) == [("taken", 1)]
    (worker.stop if end == "stop" else task.cancel)()
    with suppress(asyncio.CancelledError):
        await task
    assert await states(log) == [("free", 0)]


async def test_ending_blocking_worker_releases_it_too(node, log, faults):
    faults.append("held")
    workers = []

    def work():
        with Client(node.config.http_url) as client, client.work("jobs", **OPTIONS) as worker:
            workers.append(worker)
            return list(worker)

    task = asyncio.create_task(asyncio.to_thread(work))
    await until(lambda: not faults)
    workers[0].stop()
    assert await task == []
    assert await states(log) == [("free", 0)]


async def test_retries_release_only_the_undelivered_job(log, faults):
    async with log.work("jobs", **OPTIONS) as worker, await anext(worker):
        faults.extend(["cut"] * 4)
        await log.produce("jobs", "a mail")
        async with await anext(worker) as job:
            found = await states(log)
    assert (job.record.offset, job.attempt, job.is_suspect, faults) == (1, 1, False, [])
    assert found == [("taken", 1)] * 2


async def test_member_is_shown_without_the_poll(log):
    member = f"{socket.gethostname()} {os.getpid()}"
    async with log.work("jobs", **OPTIONS) as worker:
        (await anext(worker)).__enter__()
        assert [job.member for job in await log.jobs("jobs", "g")] == [member]
        with pytest.raises(LeaseLost) as refusal:
            await log.lease("g", "jobs")
        assert refusal.value.facts["member"] == member


async def test_abandoned_poll_that_arrives_late_takes_nothing(post):
    await post(abandoned=[POLL])
    assert (await post(poll=POLL, take=1))["jobs"] == []
    assert (await post(poll=POLL, take=1, member="another"))["jobs"]


async def test_abandoned_poll_that_still_waits_takes_nothing(node, log, post):
    await post(take=1)
    waiting = asyncio.create_task(post(poll=POLL, take=1, wait_ms=60_000))
    await until(lambda: node.replica.jobs.has_workers("g"))
    await post(abandoned=[POLL])
    await log.produce("jobs", "a mail")
    assert (await waiting)["jobs"] == []


@pytest.mark.parametrize("delivered", [2, 3, None])
async def test_late_attempt_does_not_release_a_delivered_job(post, delivered):
    lease = (await post(delivered, poll=POLL, take=1))["lease"]
    assert not (await post(2, poll=POLL, take=1)).get("jobs")
    assert (await post(kept=[{"lease": lease, "offsets": [0]}]))["lost"] == []


async def test_only_the_last_attempt_of_a_healthy_worker_needs_confirming(post):
    for attempt, ahead in ((1, None), (2, True)):
        taken = await post(poll=f"{POLL}{attempt}", take=1, attempts=2, dead_letters="dead")
        assert (taken["jobs"][0]["attempt"], taken.get("ahead")) == (attempt, ahead)
        await post(failed=[{"lease": taken["lease"], "offsets": [0]}])
