"""Any node can report the status of every node."""

from __future__ import annotations

import asyncio
import signal
from typing import Any

from cute_logger.testing.cluster import ProcessCluster
from support.processes import http
from support.waiting import DEADLINE_S


async def nodes_by(cluster: ProcessCluster, name: str) -> dict[str, Any]:
    _, body, _ = await http("GET", f"{cluster.url(name)}/v1/cluster")
    return {node["id"]: node for node in body["nodes"]}


async def test_any_node_reports_all_nodes_and_a_frozen_one_as_absent(
    cluster: ProcessCluster,
) -> None:
    leader = await cluster.leader()
    frozen, other = (name for name in cluster.http if name != leader)
    async with asyncio.timeout(DEADLINE_S):
        for asked in cluster.http:
            for node in (await nodes_by(cluster, asked)).values():
                while any(
                    node[fact] is None
                    for fact in ("version", "clock_offset_ms", "uptime_ms", "disk_free_bytes")
                ):
                    await asyncio.sleep(0.1)
                    node = (await nodes_by(cluster, asked))[node["id"]]
                assert node["connected"]
                assert 0 < node["disk_free_bytes"] < node["disk_bytes"]

        cluster.signal(signal.SIGSTOP, frozen)
        for asked in (leader, other):
            while (node := (await nodes_by(cluster, asked))[frozen])["connected"]:
                await asyncio.sleep(0.1)
            assert node["last_seen_ms"] >= 2_000
            assert node["disk_free_bytes"] is None
            assert node["state"] == "unknown"

        cluster.signal(signal.SIGCONT, frozen)
        while not (await nodes_by(cluster, leader))[frozen]["connected"]:
            await asyncio.sleep(0.1)
