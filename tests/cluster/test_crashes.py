"""Real processes, killed and frozen under load: nothing acknowledged is lost or duplicated."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
from collections.abc import AsyncIterator

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute, start_cute
from support.extent import extent
from support.history import History, served_by
from support.waiting import DEADLINE_S


@contextlib.asynccontextmanager
async def load_on(cluster: ProcessCluster, timeout_s: float = 600) -> AsyncIterator[History]:
    """Run writers on all nodes; on exit, check every node's records against their receipts.

    The writers' default timeout exceeds the tests' deadlines, so they must find a new leader
    without waiting for it.
    """
    async with AsyncClient(cluster.urls) as client:
        await client.create_stream("load")
    history = History(cluster.urls, "load")
    writing = asyncio.create_task(history.run(writers=8, timeout_s=timeout_s))
    try:
        await history.wait_acknowledged(100)
        yield history
    finally:
        writing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writing
    await cluster.leader()
    history.check(await served_alike(cluster))


async def served_alike(cluster: ProcessCluster) -> list[bytes | None]:
    """Wait until all nodes serve the same records: an abandoned append may still be applied."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            served = [await served_by(url, "load") for url in cluster.urls]
            if served[0] == served[1] == served[2]:
                return served[0]


@pytest.mark.quick_core
async def test_killing_the_leader_under_load(cluster: ProcessCluster) -> None:
    await cluster.leader()
    async with load_on(cluster) as history:
        for _ in range(extent(2, 3)):
            leader = await cluster.leader()
            cluster.kill(leader)
            await history.wait_acknowledged(len(history.acknowledged) + 100)
            cluster.start(leader)


async def test_killing_all_at_once_under_load(cluster: ProcessCluster) -> None:
    await cluster.leader()
    async with load_on(cluster) as history:
        cluster.kill()
        cluster.start()
        await history.wait_acknowledged(len(history.acknowledged) + 100)


async def test_forced_recovery_from_one_node_keeps_all_acknowledged_records(
    cluster: ProcessCluster,
) -> None:
    """A majority is lost permanently, and the recovery command is itself killed once."""
    await cluster.leader()
    async with load_on(cluster, timeout_s=20) as history:
        cluster.kill()
        folders = {str(cluster.data_of(name)): name for name in cluster.http}
        found = json.loads((await cute("recover", "inspect", "--json", *folders)).stdout)
        path = found["ahead"][0]
        members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in cluster.raft.items())
        cluster_id = found["folders"][0]["cluster_id"]
        words = ("recover", "force", path, "--id", folders[path], "--cluster", members)
        force = await start_cute(*words, "--confirm", cluster_id)
        while not any(name.startswith("replaced-") for name in os.listdir(path)):
            await asyncio.sleep(0.001)
        force.kill()
        await force.wait()
        done = await cute(*words, "--confirm", cluster_id)
        assert done.code == 0 or "has data of cluster" in done.stderr
        for other in folders.keys() - {path}:
            shutil.rmtree(other)
        cluster.start()
        await history.wait_acknowledged(len(history.acknowledged) + 100)


async def test_a_frozen_leader_is_replaced_and_comes_back_as_a_follower(
    cluster: ProcessCluster,
) -> None:
    frozen = await cluster.leader()
    async with load_on(cluster) as history:
        cluster.signal(signal.SIGSTOP, frozen)
        before = len(history.acknowledged)
        await history.wait_acknowledged(before + 100)
        cluster.signal(signal.SIGCONT, frozen)
        await cluster.leader()


async def test_sigterm_hands_leadership_over_and_exits_cleanly(cluster: ProcessCluster) -> None:
    leader = await cluster.leader()
    async with load_on(cluster) as history:
        cluster.signal(signal.SIGTERM, leader)
        assert await asyncio.to_thread(cluster.processes[leader].wait, DEADLINE_S) == 0
        await history.wait_acknowledged(len(history.acknowledged) + 100)
        cluster.start(leader)
    assert "transferred leadership" in cluster.log_of(leader)
    assert "lost leadership" not in cluster.log_of(leader), "a planned transfer is no warning"
