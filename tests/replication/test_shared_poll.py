"""Requests that wait for a leader do no work of their own meanwhile."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from cute_logger.replication.api.status import Status
from cute_logger.replication.errors import NoLeader
from cute_logger.replication.runtime.shared_poll import SharedPoll
from support.replicas import MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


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


async def test_writes_share_the_wait_for_another_leader(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster()
    await cluster.stop()
    await cluster.start("n1")
    status = cluster.running["n1"].status
    monkeypatch.setattr(Status, "leader_id", "n2")
    monkeypatch.setattr(Status, "leader_http", "http://127.0.0.1:1")
    checks = Mock(wraps=status.has_write_target)
    monkeypatch.setattr(status, "has_write_target", checks)
    waiters = [asyncio.create_task(status.wait_write_target("n2", 3_600)) for _ in range(200)]
    await status.wait_write_target("n2", 0.1)
    assert checks.call_count < 2 * len(waiters)
    assert not any(waiter.done() for waiter in waiters)
    monkeypatch.setattr(Status, "leader_id", "n3")
    await asyncio.gather(*waiters)
