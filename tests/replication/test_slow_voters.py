"""Real replicas make progress while a voter's disk stays slow or hung."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from cute_logger.replication.api.alarms import alerts
from cute_logger.replication.runtime.runtime import WorkerThread
from cute_logger.storage.wal.flush import WalWriter
from support.replicas import DEADLINE_S, FAST, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


def slow_down(node, seconds: float, patch: pytest.MonkeyPatch) -> None:
    write, thread = WalWriter.write, node._runtime._threads[WorkerThread.WAL]._thread

    def slowly(*args):
        if threading.current_thread() is thread:
            time.sleep(seconds)
        return write(*args)

    patch.setattr(WalWriter, "write", slowly)


async def test_election_waits_for_a_needed_voter_with_a_slow_disk(make_cluster: MakeCluster):
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"before")
    old = (await cluster.leader()).status.leader_id
    slow = min(cluster.running.keys() - {old})
    with pytest.MonkeyPatch.context() as patch:
        slow_down(cluster.running[slow], 2 * FAST.election_timeout_s_max, patch)
        await cluster.crash(old)
        await cluster.append(b"after")
    assert await cluster.values(slow) == [b"before", b"after"]


async def test_leader_with_a_slow_disk_hands_over_and_loses_nothing(make_cluster: MakeCluster):
    cluster, values = await make_cluster(), []
    slow = await cluster.leader()
    with pytest.MonkeyPatch.context() as patch:
        slow_down(slow, 0.6, patch)
        async with asyncio.timeout(DEADLINE_S):
            while not slow.measures.slow_leader_transfers:
                values.append(b"%d" % len(values))
                await cluster.append(values[-1])
        assert await cluster.leader() is not slow
    assert await cluster.values("n1") == values


async def test_leader_whose_stream_files_hang_hands_over_and_says_so(make_cluster: MakeCluster):
    cluster, healed = await make_cluster(), threading.Event()
    hung = await cluster.leader()
    hung._runtime.run(WorkerThread.STREAMS, healed.wait, lambda _: None)
    try:
        await until(lambda: hung.status.is_stalled and not hung.status.is_leader)
        await cluster.append(b"a")
        assert "the disk is not responding" in [a.event for a in alerts(hung.status.cluster())]
    finally:
        healed.set()
    await until(lambda: not hung.status.is_stalled)
