"""A rolling restart by the runbook is invisible to clients."""

from __future__ import annotations

import asyncio
import signal

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute
from support.extent import extent
from support.history import load_on
from support.runbooks import Runbook
from support.waiting import DEADLINE_S


async def test_a_rolling_restart_fails_no_append(cluster: ProcessCluster) -> None:
    leader = await cluster.leader()
    servers = ("--server", ",".join(cluster.urls))
    async with load_on(cluster) as history, AsyncClient(cluster.urls) as client:
        for name in extent([leader, others(cluster, leader)[0]], [*cluster.http]):
            book = Runbook("upgrade", cluster, {"n1": name})
            await book.do()
            cluster.signal(signal.SIGTERM, name)
            assert await asyncio.to_thread(cluster.processes[name].wait, DEADLINE_S) == 0
            refused = await cute("cluster", "can-stop", others(cluster, name)[0], *servers)
            assert refused.code == 1, refused.stdout
            assert f"{name} cannot be reached" in refused.stdout.decode()
            cluster.start(name)
            assert await cluster.leader() != name, "a drained node leads after its restart"
            node = next(node for node in (await client.cluster()).nodes if node.id == name)
            assert node.drained
            await book.do()
            await history.wait_acknowledged(len(history.acknowledged) + 50)
        assert not any(node.drained for node in (await client.cluster()).nodes)


def others(cluster: ProcessCluster, name: str) -> list[str]:
    return [other for other in cluster.http if other != name]
