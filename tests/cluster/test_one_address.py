"""A program that was given one node's address keeps working after that node dies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.waiting import DEADLINE_S

Follow = Callable[[AsyncClient], AsyncGenerator[bytes]]


async def tail(log: AsyncClient) -> AsyncGenerator[bytes]:
    async with aclosing(log.tail("s", 0)) as records:
        async for record in records:
            yield record.value


async def consume(log: AsyncClient) -> AsyncGenerator[bytes]:
    async with log.consume("s", group="c") as records:
        async for record in records:
            yield record.value


async def work(log: AsyncClient) -> AsyncGenerator[bytes]:
    async with log.work("s", group="w") as jobs:
        async for job in jobs:
            with job:
                yield job.record.value


async def poll(log: AsyncClient) -> AsyncGenerator[bytes]:
    offset = 0
    while True:
        for record in await log.read("s", offset, wait_ms=1000):
            yield record.value
            offset += 1


async def append(log: AsyncClient) -> AsyncGenerator[bytes]:
    while True:
        yield b"%d" % (await log.produce("others", b"x")).first_offset


async def test_client_with_one_address_fails_over_to_other_nodes(cluster: ProcessCluster) -> None:
    """Failover works for every kind of call, even if the client only subscribes."""
    leader = await cluster.leader()
    given, other = (name for name in cluster.http if name != leader)
    ways: list[Follow] = [tail, consume, work, poll, append]
    async with AsyncClient([cluster.url(other)]) as log:
        await log.create_stream("s")
        await log.create_stream("others")
        clients = [AsyncClient([cluster.url(given)]) for _ in ways]
        seen = [way(client) for way, client in zip(ways, clients, strict=True)]
        try:
            async with asyncio.timeout(DEADLINE_S):
                await log.produce("s", b"before")
                before = [await anext(each) for each in seen]
                cluster.kill(given)
                await log.produce("s", b"after")
                after = [await anext(each) for each in seen]
        finally:
            for each, client in zip(seen, clients, strict=True):
                await each.aclose()
                await client.close()
    assert before == [b"before"] * 4 + [b"0"]
    assert after == [b"after"] * 4 + [b"1"]
