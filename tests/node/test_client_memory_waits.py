"""Small responses and jobs' attempts, while a node has no room or no time for large pages."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.node.http import forward
from cute_logger.node.http.leader_watch import NotConnected
from cute_logger.node.requests import budgets
from support.waiting import until

from .test_client_memory import COUNT, JOBS, RECORDS, VALUE, serve, without_room
from .test_departing_clients import http

pytestmark = pytest.mark.slow
EVENTS = {"Accept": "text/event-stream"}


async def receive_until(client, text: bytes) -> None:
    received = b""
    while text not in received:
        received = received[-len(text) :] + await client.receive()


async def test_small_page_of_a_stream_with_large_batches_is_read_without_room(node) -> None:
    async with serve(node) as served, without_room(served):
        await node.call("GET", f"{RECORDS}?offset={COUNT - 1}", status=200)


async def test_one_small_event_of_a_large_batch_is_sent_without_room(node) -> None:
    async with serve(node) as served, without_room(served):
        client = await served.send(http("GET", f"{RECORDS}?offset={COUNT - 1}&limit=1", **EVENTS))
        async with asyncio.timeout(5):
            await receive_until(client, b"event: record")


async def test_small_subscriber_does_not_queue_behind_pages_without_room(node) -> None:
    async with serve(node) as served, served.client() as log:
        await log.produce("medium", [VALUE] * 4, create=True)
        await log.produce("modest", VALUE, create=True)
        responses = served.responses
        async with without_room(served):
            for _ in range(30):
                await served.send(http("GET", "/v1/streams/medium/records", **EVENTS))
                await asyncio.sleep(budgets.WAIT_S / 30)
            await until(responses._other_queue.locked)
            responses.taken += (building := responses.bytes_max // 4)  # pages that are being built
            client = await served.send(http("GET", "/v1/streams/modest/records", **EVENTS))
            await receive_until(client, b"heartbeat")
            await asyncio.sleep(0.1)
            responses.give_back(building)
            await node.read("modest")
            began = asyncio.get_running_loop().time()
            async with asyncio.timeout(2 * budgets.TURN_S_MAX * 6):
                await receive_until(client, b"event: record")
            assert asyncio.get_running_loop().time() - began < budgets.TURN_S_MAX


async def attempts_after_lease(leader) -> list[int]:
    await asyncio.sleep(3.5)
    attempts: dict[int, int] = {}
    while jobs := (await leader.call("POST", JOBS, status=200, json={"take": COUNT}))["jobs"]:
        attempts |= {job["record"]["offset"]: job["attempt"] for job in jobs}
    return [*attempts.values()]


async def test_jobs_keep_their_attempt_if_the_first_return_finds_no_connection(
    cluster, monkeypatch
) -> None:
    leader, follower, _ = cluster
    send, refusals = forward.Forwarder._send, [NotConnected("timed out")]

    async def busy_send(self, request, outgoing, *arguments):
        if b'"returned"' in outgoing.body and refusals:
            raise refusals.pop()
        return await send(self, request, outgoing, *arguments)

    monkeypatch.setattr(forward.Forwarder, "_send", busy_send)
    async with serve(follower) as served:
        async with without_room(served):
            work = {"take": COUNT, "ttl_ms": 3_000}
            async with follower.http.post(follower.url(JOBS), json=work) as response:
                assert response.status != 200
        assert await attempts_after_lease(leader) == [1] * COUNT


async def test_jobs_keep_their_attempt_if_the_leader_loads_them_too_slowly(
    cluster, monkeypatch
) -> None:
    leader, follower, _ = cluster
    async with serve(follower):
        work = {"take": COUNT, "ttl_ms": 3_000, "wait_ms": 100}
        with monkeypatch.context() as patch:
            patch.setattr(leader.replica.jobs, "records", lambda *_: asyncio.Event().wait())
            await follower.refused("POST", f"{JOBS}?timeout_ms=500", "outcome_unknown", json=work)
            await until(lambda: not leader.context.in_flight)
        assert await attempts_after_lease(leader) == [1] * COUNT
