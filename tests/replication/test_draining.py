"""A drained node leaves leadership to the other nodes."""

from __future__ import annotations

import pytest

from cute_logger.replication import replica
from cute_logger.replication.engine.health.handover import RELIEVE_S
from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.runtime import clock
from support.replicas import DEADLINE_S, FAST, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


async def test_drained_leader_steps_down_and_is_not_reelected(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    first = await cluster.leader()
    second = await first.members.drain(first.id, is_drained=True, timeout_s=30)
    assert second != first.id

    with pytest.raises(MembershipConflict):
        await (await cluster.leader()).members.transfer_leadership(first.id, timeout_s=60)
    await cluster.stop((await cluster.leader()).id)
    third = await cluster.leader()
    assert third.id not in (first.id, second)

    await third.members.drain(second, is_drained=True, timeout_s=30)
    with pytest.raises(MembershipConflict):
        await third.members.drain(third.id, is_drained=True, timeout_s=60)
    await third.members.drain(first.id, is_drained=False, timeout_s=30)
    assert await third.members.transfer_leadership(first.id, timeout_s=30) == first.id


async def test_a_drained_node_leads_for_as_long_as_it_alone_has_everything(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    leader = await cluster.leader()
    drained, behind = (name for name in cluster.running if name != leader.id)
    await leader.members.drain(drained, is_drained=True, timeout_s=30)
    await cluster.crash(behind)
    await cluster.append(b"only two have it")
    await cluster.crash(leader.id)

    await cluster.start(behind)
    await until(lambda: cluster.running[behind].status.is_leader, f"{behind} to lead")
    assert await cluster.values(behind) == [b"only two have it"]


async def test_drained_successor_does_not_hand_back_to_the_stopping_leader(
    make_cluster: MakeCluster, monkeypatch
) -> None:
    cluster = await make_cluster(timing=FAST)
    leader = await cluster.leader()
    others = [node for node in cluster.running.values() if node is not leader]
    for node in others:
        await leader.members.drain(node.id, is_drained=True, timeout_s=30)
    await until(lambda: all(node._engine.core.members.is_drained for node in others))
    checkpoint = leader._checkpoint

    async def slow_checkpoint() -> None:
        await until(lambda: leader.status.is_leader or not is_heard(), "the end of its links")
        assert not leader.status.is_leader
        await checkpoint()

    def is_heard() -> bool:
        return any(node._engine.core.is_connected(leader.id) for node in others)

    monkeypatch.setattr(leader, "_checkpoint", slow_checkpoint)
    await cluster.stop(leader.id)
    await cluster.append(b"after the stop")


async def test_drained_node_that_takes_over_waits_before_it_hands_back(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    leader = await cluster.leader()
    drained = next(node for node in cluster.running.values() if node is not leader)
    await leader.members.drain(drained.id, is_drained=True, timeout_s=30)
    await until(lambda: drained._engine.core.members.is_drained)
    await cluster.append(b"the drained node has polled since")
    core, began = drained._engine.core, clock.now()
    await leader.members.hand_off_leadership(drained.id, timeout_s=30)

    await until(lambda: core.is_transferring or not core.is_leader, "the drained node to leave")
    assert clock.now() - began > RELIEVE_S / 2


async def test_stopping_leader_lets_its_successor_commit(
    make_cluster: MakeCluster, monkeypatch
) -> None:
    cluster = await make_cluster(timing=FAST)
    leader = await cluster.leader()
    survivor, absent = (node for node in cluster.running.values() if node is not leader)
    await cluster.crash(absent.id)
    await cluster.append(b"the last one")
    engine, checkpoint = survivor._engine, leader._checkpoint

    async def slow_checkpoint() -> None:
        assert not leader._peers._closed
        await until(lambda: engine.machine.applied_term == engine.core.term(), "a commit")
        await checkpoint()

    monkeypatch.setattr(leader, "_checkpoint", slow_checkpoint)
    monkeypatch.setattr(replica, "LINGER_S", DEADLINE_S)
    await cluster.stop(leader.id)
    assert survivor.reads.stream("s").high_watermark == 1
