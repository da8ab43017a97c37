"""When a leader hangs, appends resume soon after the next election, without duplicates."""

from __future__ import annotations

import asyncio
import signal

import pytest

from cute_logger.client import AsyncClient, Client
from cute_logger.client.transport import connections
from cute_logger.node.http.relay.messages import APPEND_BYTES_MAX
from cute_logger.testing.cluster import ProcessCluster
from support.extent import beyond_sample
from support.processes import http

SOON_S = 30
"""A deadline well below the timeout of a client that only waits for the old leader."""
WAITS_S = 60


async def until_another_leads(cluster: ProcessCluster, frozen: str, asked: str) -> None:
    """Wait until the node `asked` reports a leader other than the frozen one."""
    async with asyncio.timeout(60):
        while True:
            _, status, _ = await http("GET", f"{cluster.url(asked)}/v1/cluster")
            if status["leader"] not in (None, frozen):
                return
            await asyncio.sleep(0.01)


async def test_client_fails_over_from_a_frozen_leader(
    cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "ATTEMPT_S", WAITS_S)
    frozen = await cluster.leader()
    values = [b"%d" % number for number in range(8)]
    async with AsyncClient(cluster.urls) as log:
        await log.create_stream("s")
        await log.cluster()
        await log.produce("s", b"before")
        cluster.signal(signal.SIGSTOP, frozen)
        await asyncio.gather(*(log.produce("s", value, timeout=SOON_S) for value in values))
        cluster.signal(signal.SIGCONT, frozen)
        await cluster.leader()
        kept = [record.value async for record in log.read_iter("s", consistency="linearizable")]
    assert sorted(kept) == sorted([b"before", *values])


@pytest.mark.parametrize("size", [1, APPEND_BYTES_MAX + 1], ids=["relay", "http"])
async def test_follower_does_not_wait_for_a_frozen_leader(
    cluster: ProcessCluster, size: int
) -> None:
    frozen = await cluster.leader()
    other = next(name for name in cluster.http if name != frozen)
    stream = f"{cluster.url(other)}/v1/streams/s"
    await http("PUT", stream, json={})

    async def append(key: str) -> int:
        headers, body = {"Idempotency-Key": key}, {"records": [{"value": "a" * size}]}
        path = f"{stream}/records?timeout_ms={WAITS_S * 1000}"
        return (await http("POST", path, json=body, headers=headers))[0]

    # This opens the relay. Otherwise the next append is never sent, and goes to the new leader.
    assert (await http("GET", f"{stream}/records?consistency=linearizable"))[0] == 200
    assert await append("before") == 200
    cluster.signal(signal.SIGSTOP, frozen)
    asking = asyncio.create_task(append("k"))
    await until_another_leads(cluster, frozen, other)
    async with asyncio.timeout(SOON_S):
        assert await asking == 504
    assert await append("k") == 200
    cluster.signal(signal.SIGCONT, frozen)
    await cluster.leader()
    _, page, _ = await http("GET", f"{stream}/records?consistency=linearizable")
    assert page["high_watermark"] == 2


@pytest.mark.parametrize("fault", [signal.SIGSTOP, beyond_sample(signal.SIGKILL)])
async def test_blocking_client_fails_over_with_every_append_once_and_in_order(
    cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch, fault: signal.Signals
) -> None:
    monkeypatch.setattr(connections, "ATTEMPT_S", WAITS_S)
    leader = await cluster.leader()
    with Client(cluster.urls, timeout=SOON_S) as log:
        log.create_stream("s")
        count = 0

        def append_until_direct() -> None:
            """Append until the calling thread has a connection of its own to the leader."""
            nonlocal count
            for _ in range(10_000):
                assert log.produce("s", b"%d" % count).first_offset == count
                count += 1
                if log._client._caller._connections._direct._idle:
                    return
            raise AssertionError("no direct connection")

        append_until_direct()
        cluster.signal(fault, leader)
        append_until_direct()
        kept = [record.value for record in log.read_iter("s", consistency="linearizable")]
    assert kept == [b"%d" % number for number in range(count)]
