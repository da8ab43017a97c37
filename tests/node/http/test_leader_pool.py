"""A follower opens few connections to the leader at a time, and waits while it is only busy."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest

from cute_logger.node.http.leader_pool import CONNECTING_MAX, LeaderPool
from support.ports import free_ports
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"
TOO_LARGE_TO_RELAY = {"records": [{"value": "a" * 100_000}]}


@pytest.mark.parametrize("is_reached", [True, False])
async def test_connection_timeout_is_retried_if_the_leader_was_reached_meanwhile(
    cluster, monkeypatch, is_reached: bool
) -> None:
    leader, follower, _ = cluster
    await leader.create("orders")
    connect, began, timed_out = aiohttp.TCPConnector.connect, asyncio.Event(), asyncio.Event()

    async def time_out_once(connector, request, *arguments, **options):
        if "Cute-Forwarded" in request.headers and not began.is_set():
            began.set()
            await timed_out.wait()
            raise TimeoutError
        return await connect(connector, request, *arguments, **options)

    async def append() -> int:
        url = follower.url(f"{RECORDS}?timeout_ms=60000")
        async with follower.http.post(url, json=TOO_LARGE_TO_RELAY) as response:
            return response.status

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", time_out_once)
    first = asyncio.create_task(append())
    await began.wait()
    if is_reached:
        assert await append() == 200
    timed_out.set()
    assert await first == (200 if is_reached else 503)
    assert leader.replica.reads.stream("orders").high_watermark == (2 if is_reached else 0)


async def test_burst_at_a_silent_leader_opens_few_connections_and_fails_as_unsent() -> None:
    opening, most = set(), 0

    async def hang(*_: object) -> None:
        nonlocal most
        opening.add(task := asyncio.current_task())
        most = max(most, len(opening))
        try:
            await asyncio.Event().wait()
        finally:
            opening.remove(task)

    trace = aiohttp.TraceConfig()
    trace.on_connection_create_start.append(hang)
    timeout = aiohttp.ClientTimeout(total=600, connect=0.1)
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with aiohttp.ClientSession(connector=LeaderPool(), trace_configs=[trace]) as session:
        requests = (session.get(url, timeout=timeout) for _ in range(3 * CONNECTING_MAX))
        async with asyncio.timeout(DEADLINE_S):
            errors = await asyncio.gather(*requests, return_exceptions=True)
    assert {type(each) for each in errors} == {aiohttp.ConnectionTimeoutError}
    assert most == CONNECTING_MAX
