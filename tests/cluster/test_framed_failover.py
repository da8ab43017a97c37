"""Framed appends that are in flight when the leader is killed are applied exactly once."""

from __future__ import annotations

import asyncio

import aiohttp

from cute_logger.client import AsyncClient, OutcomeUnknown, Receipt
from cute_logger.testing.cluster import ProcessCluster
from support.waiting import DEADLINE_S


async def through_the_door(url: str, count: int) -> None:
    """Wait until the node at `url` has accepted `count` appends over the framed protocol."""
    wanted = 'cute_http_requests_total{method="APPEND",route="door",status="2xx"} '
    async with asyncio.timeout(DEADLINE_S), aiohttp.ClientSession() as http:
        while True:
            async with http.get(f"{url}/metrics") as response:
                lines = (await response.text()).splitlines()
            counted = [line[len(wanted) :] for line in lines if line.startswith(wanted)]
            if counted and float(counted[0]) >= count:
                return
            await asyncio.sleep(0.05)


async def test_leader_kill_with_appends_in_flight_loses_and_duplicates_none(
    cluster: ProcessCluster,
) -> None:
    first = await cluster.leader()
    receipts: dict[bytes, Receipt] = {}
    unknown: set[bytes] = set()
    is_over = asyncio.Event()

    async def write(log: AsyncClient, writer: int) -> None:
        number = 0
        while not is_over.is_set():
            value = b"%d-%d" % (writer, number)
            number += 1
            try:
                receipts[value] = await log.produce("s", value, timeout=DEADLINE_S)
            except OutcomeUnknown:
                unknown.add(value)

    async with AsyncClient(cluster.urls) as log:
        await log.create_stream("s")
        writing = [asyncio.create_task(write(log, n)) for n in range(16)]
        try:
            await through_the_door(cluster.url(first), 100)
            cluster.kill(first)
            second = await cluster.leader()
            await through_the_door(cluster.url(second), 100)
        finally:
            is_over.set()
            await asyncio.gather(*writing)
        kept = [record.value async for record in log.read_iter("s")]
    assert len(kept) == len(set(kept))
    assert receipts.keys() <= set(kept) <= receipts.keys() | unknown
    assert all(kept[each.first_offset] == value for value, each in receipts.items())
