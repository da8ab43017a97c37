"""Linearizable reads work between this build and the newest release."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.processes import PATIENT, http
from support.releases import BY_VERSION, NEWEST
from support.waiting import DEADLINE_S

OLD, NEW, THIRD = "n1", "n2", "n3"
WRITES = 40
BULK_BYTES = 100_000
"""A size whose fsync a node never waits for on its event loop, so heartbeats can overlap it."""


async def check_reads(cluster: ProcessCluster, leader: str, readers: list[str]) -> None:
    """Read each append at these nodes, beside a large one that keeps their disks busy."""

    async def read_end(node: str) -> int:
        # Not the client, which may send a session token or turn to another node.
        url = f"{cluster.url(node)}/v1/streams/orders/records?offset=-1&consistency=linearizable"
        status, page, _ = await http("GET", url)
        assert status == 200, page
        return page["records"][-1]["offset"]

    async with AsyncClient(cluster.url(leader), timeout=DEADLINE_S) as writer:
        for _ in range(WRITES):
            receipt = await writer.produce("orders", "a pear")
            bulk = writer.produce("bulk", os.urandom(BULK_BYTES))
            _, *ends = await asyncio.gather(bulk, *map(read_end, readers))
            assert ends == [receipt.last_offset] * len(readers)


@pytest.mark.parametrize("leader", [OLD, NEW], ids=["release leads", "release follows"])
async def test_every_node_reads_all_acknowledged_appends(tmp_path: Path, leader: str) -> None:
    sites = {OLD: Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))}
    cluster = ProcessCluster(tmp_path, settings=PATIENT, sites=sites)
    cluster.start()
    try:
        await cluster.leader()
        async with AsyncClient(cluster.urls, timeout=DEADLINE_S) as log:
            await log.create_stream("orders")
            await log.create_stream("bulk")
            await log.transfer_leadership(leader)
        assert await cluster.leader() == leader
        await check_reads(cluster, leader, [OLD, NEW, THIRD])

        cluster.kill(THIRD)  # now every majority has both builds
        await check_reads(cluster, leader, [OLD, NEW])
        assert await cluster.leader() == leader
        for node in OLD, NEW:
            assert "refused a connection" not in cluster.log_of(node)
    finally:
        cluster.stop()
