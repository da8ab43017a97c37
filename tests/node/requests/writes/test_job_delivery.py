"""Small jobs pass without room, and a job whose response was never written keeps its attempt."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.http.forwarded_jobs import JobsReply
from cute_logger.node.http.handlers import jobs as handlers
from cute_logger.node.http.own_writes import OwnWrites
from cute_logger.node.requests.budgets import SMALL_BYTES
from cute_logger.replication.api import jobs as job_calls
from cute_logger.replication.api import unclaimed, writes
from cute_logger.replication.engine.batcher import Batcher, PendingCommand
from cute_logger.replication.errors import Throttled, Unreadable
from cute_logger.replication.model.types import TakenJobs
from cute_logger.replication.state.commands import WorkJobs
from support.departing import DepartingClient
from support.room import no_room
from support.waiting import DEADLINE_S, until

from ...test_departing_clients import http

pytestmark = pytest.mark.slow

JOBS = "/v1/groups/g/streams/s/jobs"
WORK = {"take": 10, "ttl_ms": 600_000}
COUNT = 600
VALUES = {
    "1 KB": [b"x" * 1_000],
    "empty": [b""],
    "escaped": [b"\1" * 2_000],
    "binary": [b"\xff" * 3_000],
    "mixed": [b"x" * 60_000, *[b"x"] * 19],
}


async def fill(node: Any, values: list[bytes]) -> None:
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await log.produce("s", values, create=True)


async def attempts_of_next_jobs(node: Any) -> list[tuple[int, int]]:
    """Take jobs once there are some; return their offsets and attempts."""
    taken = await node.call("POST", JOBS, status=200, json=WORK | {"wait_ms": 5_000})
    return [(job["record"]["offset"], job["attempt"]) for job in taken["jobs"]]


async def remove_an_unfinished_job(node: Any) -> None:
    """Leave a report on the job at offset 0 for the next worker."""
    await fill(node, [b"removed"])
    assert await attempts_of_next_jobs(node) == [(0, 1)]
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        await log.trim("s", 1)


async def ask_and_keep_open(node: Any, work: dict[str, Any]) -> DepartingClient:
    worker = DepartingClient()
    await worker.connect(node.config.http)
    await worker.send(http("POST", JOBS, work))
    return worker


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_small_jobs_pass_without_room_in_order_and_in_their_first_attempt(cluster, at):
    node = cluster[at]
    for number, (name, values) in enumerate(VALUES.items()):
        stream, is_packed = f"s{number}", name == "1 KB"
        async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
            await log.produce(stream, values * (COUNT // len(values)), create=True)
        url, work, found = node.url(f"/v1/groups/g/streams/{stream}/jobs"), {"take": 1_000}, []
        headers = {"Accept": "application/msgpack"} if is_packed else {}
        with no_room(node):
            while len(found) < COUNT:
                async with node.http.post(url, json=work, headers=headers) as response:
                    body = await response.read()
                    assert (response.status, len(body) <= SMALL_BYTES) == (200, True), name
                    taken = msgpack.unpackb(body) if is_packed else await response.json()
                assert taken["jobs"], name
                found += [(job["record"]["offset"], job["attempt"]) for job in taken["jobs"]]
                offsets = [job["record"]["offset"] for job in taken["jobs"]]
                work["done"] = [{"lease": taken["lease"], "offsets": offsets}]
        assert found == [(offset, 1) for offset in range(COUNT)], name


async def test_worker_without_room_reads_no_more_than_a_small_response(node, monkeypatch) -> None:
    await fill(node, VALUES["1 KB"] * COUNT)
    records, counts = node.replica.jobs.records, []

    async def count_records(*arguments):
        found, count = await records(*arguments)
        counts.append(count)
        return found, count

    monkeypatch.setattr(node.replica.jobs, "records", count_records)
    with no_room(node):
        await node.call("POST", JOBS, status=200, json={"take": 1_000})
    assert counts == [66]


async def test_small_job_passes_before_a_large_one_that_has_no_room(node) -> None:
    await fill(node, [b"small", b"x" * 200_000, b"small"])
    with no_room(node):
        assert await attempts_of_next_jobs(node) == [(0, 1)]
        await node.refused("POST", JOBS, "throttled", json=WORK)
    assert await attempts_of_next_jobs(node) == [(1, 1), (2, 1)]


@pytest.mark.parametrize("way", ["close", "reset"])
async def test_job_keeps_its_attempt_if_its_worker_has_left_when_it_is_read(node, monkeypatch, way):
    await fill(node, [b"a", b"b"])
    records, has_begun, may_read = node.replica.jobs.records, asyncio.Event(), asyncio.Event()

    async def read_later(*arguments):
        has_begun.set()
        await may_read.wait()
        return await records(*arguments)

    monkeypatch.setattr(node.replica.jobs, "records", read_later)
    worker = await ask_and_keep_open(node, WORK)
    await until(has_begun.is_set)
    connections = node.context.connections.count
    await worker.leave(way)
    await until(lambda: node.context.connections.count < connections)
    may_read.set()
    await until(lambda: not node.context.in_flight)
    assert await attempts_of_next_jobs(node) == [(0, 1), (1, 1)]


async def test_lease_does_not_expire_while_its_jobs_are_read(node, monkeypatch) -> None:
    await fill(node, [b"a"])
    calls, may_read = node.replica.jobs, asyncio.Event()
    records = calls.records

    async def read_later(*arguments):
        await may_read.wait()
        return await records(*arguments)

    def expiry() -> int:
        queue = calls._machine.groups.jobs.find("g", "s")
        return queue.open[0].free_at if queue and queue.open and queue.open[0].lease else 0

    monkeypatch.setattr(calls, "records", read_later)
    taking = asyncio.create_task(
        node.call("POST", JOBS, status=200, json={"take": 1, "ttl_ms": 400})
    )
    try:
        first = await until(expiry)
        await until(lambda: expiry() > first + 800, deadline_s=DEADLINE_S / 4)
    finally:
        may_read.set()
    assert [job["attempt"] for job in (await taking)["jobs"]] == [1]
    await until(lambda: not node.context.in_flight)
    assert await attempts_of_next_jobs(node) == [(0, 2)], "the renewals end with the response"


async def test_unreadable_job_keeps_its_attempt_and_lets_later_ones_pass(node, monkeypatch) -> None:
    await fill(node, [b"a", b"b"])

    async def fail(*_):
        raise Unreadable("damaged", reason="damaged", stream="s", offset=0)

    with monkeypatch.context() as patch:
        patch.setattr(node.replica.jobs, "records", fail)
        await node.refused("POST", JOBS, Unreadable.code, json=WORK | {"take": 1})
    assert await attempts_of_next_jobs(node) == [(1, 1)]
    first, _ = (await node.call("GET", JOBS, status=200))["jobs"]
    assert (first["state"], first["attempts"]) == ("delayed", 0)


@pytest.mark.parametrize("moment", ["proposed", "applied"])
@pytest.mark.parametrize("is_idle", [False, True], ids=["backlog", "with the append"])
async def test_job_keeps_its_attempt_if_its_request_ends_while_it_is_assigned(
    node, monkeypatch, is_idle, moment
) -> None:
    begin_entry, has_ended = Batcher._begin_entry, asyncio.Event()

    def disconnect() -> None:
        for poll in node.context.polls.values():
            poll.task.cancel()
        has_ended.set()

    def propose_and_disconnect(self, parts, commands, *rest):
        entry = begin_entry(self, parts, commands, *rest)
        if any(isinstance(each, WorkJobs) and each.take for each in commands):
            disconnect()
        return entry

    def resolve_and_disconnect(future, on_unclaimed, outcome) -> None:
        unclaimed.hand_over(future, on_unclaimed, outcome)
        if isinstance(outcome, TakenJobs) and outcome.jobs:
            disconnect()

    await fill(node, [b"first"])
    assert await attempts_of_next_jobs(node) == [(0, 1)]
    if not is_idle:
        await fill(node, [b"second"])
    with monkeypatch.context() as patch:
        if moment == "proposed":
            patch.setattr(Batcher, "_begin_entry", propose_and_disconnect)
        else:
            patch.setattr(job_calls if is_idle else writes, "hand_over", resolve_and_disconnect)
        worker = await ask_and_keep_open(node, WORK | {"wait_ms": 60_000})
        with worker.socket:
            if is_idle:
                await until(lambda: node.replica.jobs._awaited)
                await fill(node, [b"second"])
            await until(has_ended.is_set)
            await until(lambda: not node.context.in_flight)
    assert await attempts_of_next_jobs(node) == [(1, 1)]


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
async def test_follower_returns_the_jobs_of_a_worker_that_has_left(cluster, monkeypatch, accept):
    leader, follower, _ = cluster
    await fill(leader, [b"a", b"b"])
    worker, after_writes = DepartingClient(), OwnWrites.after_writes

    async def leave_meanwhile(*arguments):
        monkeypatch.setattr(OwnWrites, "after_writes", after_writes)
        (request,) = [each.request for each in follower.server._http._connections if each.request]
        await worker.leave("reset")
        await until(lambda: request.has_client_left)

    monkeypatch.setattr(OwnWrites, "after_writes", leave_meanwhile)
    await worker.connect(follower.config.http)
    await worker.send(http("POST", JOBS, WORK, Accept=accept))
    await until(lambda: worker.socket.fileno() < 0 and not follower.context.in_flight)
    assert await attempts_of_next_jobs(leader) == [(0, 1), (1, 1)]


@pytest.mark.parametrize("has_report", [False, True], ids=["jobs", "jobs and a report"])
async def test_follower_returns_the_jobs_whose_body_is_still_arriving(
    cluster, monkeypatch, has_report
) -> None:
    leader, follower, _ = cluster
    if has_report:
        await remove_an_unfinished_job(leader)
    await fill(leader, [b"x" * 100_000] * 2)
    read, is_reading = JobsReply.read, asyncio.Event()

    async def wait_for_ever() -> None:
        is_reading.set()
        await asyncio.Event().wait()

    def read_slowly(self, reply):
        content = SimpleNamespace(read=wait_for_ever)
        fields = {"content_length": reply.content_length, "headers": reply.headers}
        return read(self, SimpleNamespace(content=content, **fields))

    monkeypatch.setattr(JobsReply, "read", read_slowly)
    worker = await ask_and_keep_open(follower, WORK)
    await until(is_reading.is_set)
    await worker.leave("reset")
    await until(lambda: not follower.context.in_flight)
    first = 1 if has_report else 0
    assert await attempts_of_next_jobs(leader) == [(first, 1), (first + 1, 1)]


async def test_last_attempt_is_kept_if_its_poll_ends_before_it_is_taken_ahead(node, monkeypatch):
    await fill(node, [b"a"])
    await node.create("letters")
    calls, is_reading = node.replica.jobs, asyncio.Event()
    read_ahead = calls._read_ahead

    async def wait_at_the_second_time(dispatcher, work, stream, timeout_s):
        if work.is_ahead:
            is_reading.set()
            await asyncio.Event().wait()
        return await read_ahead(dispatcher, work, stream, timeout_s)

    with monkeypatch.context() as patch:
        patch.setattr(calls, "_read_ahead", wait_at_the_second_time)
        poll = {"poll": "a" * 8, "attempts": 1, "dead_letters": "letters", "wait_ms": 1_000}
        worker = await ask_and_keep_open(node, WORK | poll)
        await until(is_reading.is_set)
        await worker.leave("reset")
        await until(lambda: not node.context.in_flight)
    assert await attempts_of_next_jobs(node) == [(0, 1)]


async def test_jobs_are_free_at_once_after_a_full_queue_of_commands(node, monkeypatch) -> None:
    await fill(node, [b"x" * 600_000] * 3)  # the third is released before the response
    submit, refusals = node.replica.writes.submit, [Throttled("the queue is full")] * 3

    def refuse_returns(command, *arguments):
        if isinstance(command, WorkJobs) and command.returned and refusals:
            raise refusals.pop()
        return submit(command, *arguments)

    monkeypatch.setattr(node.replica.writes, "submit", refuse_returns)
    await node.refused("POST", JOBS, "throttled", json=WORK)
    assert await attempts_of_next_jobs(node) == [(0, 1), (1, 1)]


async def test_job_keeps_its_attempt_if_its_request_times_out_just_before_apply(node, monkeypatch):
    await fill(node, [b"a"])
    calls, on_applied = node.replica.writes, PendingCommand.on_applied

    def time_out_first(self, results, at) -> None:
        if isinstance(results[at], TakenJobs) and results[at].jobs:
            monkeypatch.undo()
            calls._deadlines[self] = 0
            calls._expire_overdue()
        on_applied(self, results, at)

    monkeypatch.setattr(PendingCommand, "on_applied", time_out_first)
    await node.refused("POST", JOBS, "outcome_unknown", json=WORK)
    assert await attempts_of_next_jobs(node) == [(0, 1)]


async def test_leader_sends_no_jobs_when_the_follower_is_about_to_give_up(cluster, monkeypatch):
    leader, follower, _ = cluster
    await fill(leader, [b"a"])
    with monkeypatch.context() as patch:
        patch.setattr(handlers, "perf_counter", lambda: time.perf_counter() + 11)
        await follower.refused("POST", JOBS, "outcome_unknown", json=WORK)
        assert await attempts_of_next_jobs(leader) == [(0, 1)]


@pytest.mark.parametrize("size", [1, 100_000], ids=["small", "large"])
async def test_response_that_becomes_late_keeps_its_jobs_and_its_report(cluster, monkeypatch, size):
    leader, follower, _ = cluster
    await remove_an_unfinished_job(leader)
    await fill(leader, [b"x" * size])
    encode = handlers.encode_records
    with monkeypatch.context() as patch:

        async def encode_slowly(*arguments):
            patch.setattr(handlers, "perf_counter", lambda: time.perf_counter() + 11)
            return await encode(*arguments)

        patch.setattr(handlers, "encode_records", encode_slowly)
        await follower.refused("POST", JOBS, "outcome_unknown", json=WORK)
    report = await leader.call("POST", JOBS, status=200, json={})
    assert [(each["start"], each["count"]) for each in report["removed"]] == [(0, 1)]
    assert await attempts_of_next_jobs(leader) == [(1, 1)]


async def test_follower_without_room_passes_on_a_report_with_its_jobs(cluster) -> None:
    leader, follower, _ = cluster
    await remove_an_unfinished_job(leader)
    await fill(leader, [b"x" * 100_000])
    with no_room(follower):
        taken = await follower.call("POST", JOBS, status=200, json=WORK)
    assert [(each["start"], each["count"]) for each in taken["removed"]] == [(0, 1)]
    assert [(job["record"]["offset"], job["attempt"]) for job in taken["jobs"]] == [(1, 1)]
