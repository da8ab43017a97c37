"""A drained node leaves leadership to the other nodes."""

from __future__ import annotations

import pytest

from cute_logger.replication.errors import MembershipConflict
from support.replicas import FAST, MakeCluster
from support.waiting import until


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
