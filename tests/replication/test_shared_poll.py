"""Requests that wait for a leader do no work of their own meanwhile."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from cute_logger.replication.errors import NoLeader
from cute_logger.replication.runtime.shared_poll import SharedPoll
from support.replicas import MakeCluster
from support.waiting import until


async def test_waiters_share_one_timer_and_keep_their_own_timeouts() -> None:
    condition = Mock(return_value=False)
    poll = SharedPoll(condition, 0.01)
    waiters = [asyncio.create_task(poll.wait(60)) for _ in range(200)]
    assert not await poll.wait(0.1)
    assert condition.call_count < 2 * len(waiters)
    waiters.pop().cancel()
    condition.return_value = True
    assert all(await asyncio.gather(*waiters))


async def test_read_without_a_leader_asks_again_only_once_there_is_one(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster()
    await cluster.stop()
    await cluster.start("n1")
    node = cluster.running["n1"]
    barrier = Mock(wraps=node._engine._barrier.ask)
    monkeypatch.setattr(node._engine._barrier, "ask", barrier)
    with pytest.raises(NoLeader):
        await node.reads.confirm_leader(timeout_s=0.3)
    assert barrier.call_count == 1
    waiting = asyncio.create_task(node.reads.confirm_leader(timeout_s=60))
    await until(lambda: barrier.call_count == 2, "the second read")
    await cluster.start("n2")
    assert await waiting > 0
