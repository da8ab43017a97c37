"""Nodes join, leave, move and lose their disks while the cluster is running."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import shutil

import pytest

from cute_logger.replication.config import ReplicaConfig
from cute_logger.replication.engine.health import reports
from cute_logger.replication.errors import (
    MembershipConflict,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    UnknownMember,
)
from cute_logger.replication.raft.members import Config, Member, with_member
from cute_logger.replication.replica import Replica
from cute_logger.storage.folder.data_folder import DataFolder
from support.ports import free_ports
from support.replicas import FAST, PATIENT, Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


async def add(cluster: Cluster, name: str, role: str = "voter", timeout_s: float = 10) -> None:
    """Add a member, retrying if the leader changes; a retry waits for the change already begun."""
    for _ in range(3):
        leader = await cluster.leader()
        term = leader.status.term
        try:
            await leader.members.add(name, cluster.addresses[name], role, timeout_s=timeout_s)
        except OutcomeUnknown:
            if leader.status.is_leader and leader.status.term == term:
                raise
        else:
            return


async def remove(cluster: Cluster, name: str) -> None:
    """Remove a node, through its successor if it leads."""
    try:
        await (await cluster.leader()).members.remove(name, timeout_s=60)
    except NotLeader:
        await (await cluster.leader()).members.remove(name, timeout_s=60)


def roles(node: Replica) -> dict[str, str]:
    return {member.id: member.role for member in node.status.cluster().nodes}


async def all_see(cluster: Cluster, expected: dict[str, str]) -> None:
    await until(
        lambda: all(roles(node) == expected for node in cluster.running.values()),
        f"everybody to see {expected}",
    )


def voters(*names: str) -> dict[str, str]:
    return dict.fromkeys(names, "voter")


def wipe(cluster: Cluster, name: str) -> None:
    shutil.rmtree(cluster.folder_of(name))


async def test_learner_replicates_everything_but_does_not_count_for_quorum(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"before")
    await cluster.start_new("n4")
    await add(cluster, "n4", "learner")
    await all_see(cluster, {**voters("n1", "n2", "n3"), "n4": "learner"})
    await until(lambda: cluster.running["n4"].status.ready, "the learner to catch up")
    await cluster.append(b"after")
    assert await cluster.values("n4") == [b"before", b"after"]

    leader = await cluster.leader()
    others = [name for name in cluster.initial_members if name != leader.id]
    await cluster.stop(others[0])
    await cluster.append(b"two of three")
    await cluster.stop(others[1])
    await until(lambda: leader.status.leader_id is None, "one of three to stop leading")
    await asyncio.sleep(4 * FAST.election_timeout_s_max)
    assert cluster.running["n4"].status.term == leader.status.term
    assert not cluster.running["n4"].status.is_leader


async def test_a_learner_is_promoted_once_it_has_caught_up(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.start_new("n4")
    await add(cluster, "n4", "learner")
    await add(cluster, "n4")
    await all_see(cluster, voters("n1", "n2", "n3", "n4"))
    new = cluster.running["n4"]
    assert await (await cluster.leader()).members.transfer_leadership("n4", timeout_s=60) == "n4"
    assert new.status.is_leader
    await cluster.append(b"from n4")


async def test_absent_node_never_becomes_a_voter(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    cluster.addresses["n4"] = ("127.0.0.1", free_ports(1)[0])
    with pytest.raises(OutcomeUnknown):
        await add(cluster, "n4", timeout_s=0.5)
    await all_see(cluster, {**voters("n1", "n2", "n3"), "n4": "learner"})
    await remove(cluster, "n4")
    await all_see(cluster, voters("n1", "n2", "n3"))


async def test_a_promotion_that_waits_can_be_cancelled(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    for name, port in zip(("n4", "n5"), free_ports(2), strict=True):
        cluster.addresses[name] = ("127.0.0.1", port)
    await add(cluster, "n4", "learner")
    cancel = f"`cute cluster add n4 127.0.0.1:{cluster.addresses['n4'][1]} --role learner` cancels"
    with pytest.raises(OutcomeUnknown, match=f"n4 has not caught up.*in the background.*{cancel}"):
        await add(cluster, "n4", timeout_s=0.5)
    with pytest.raises(MembershipConflict, match=f"n4 is still catching up.*{cancel}"):
        await add(cluster, "n5", "learner")
    await add(cluster, "n4", "learner")
    await add(cluster, "n5", "learner")


async def test_promotion_can_be_cancelled_while_its_call_waits(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(timing=PATIENT)
    cluster.addresses["n4"] = ("127.0.0.1", free_ports(1)[0])
    leader = await cluster.leader()
    for cancel in (lambda: remove(cluster, "n4"), lambda: add(cluster, "n4", "learner")):
        waiting = asyncio.create_task(add(cluster, "n4", timeout_s=60))
        await all_see(cluster, {**voters("n1", "n2", "n3"), "n4": "learner"})
        with pytest.raises(MembershipConflict, match=r"in progress: adding n4 at .* as a voter"):
            await leader.members.drain("n2", is_drained=True, timeout_s=60)
        await cancel()
        with pytest.raises(MembershipConflict, match="cancelled the promotion of n4"):
            await waiting


def test_either_of_two_pending_promotions_can_be_cancelled() -> None:
    pending = [Member(name, name, 1, is_voter=False, becomes_voter=True) for name in ("n2", "n3")]
    config = Config.of([Member("n1", "n1", 1), *pending])
    for member in pending:
        assert with_member(config, member.id, member.address, as_voter=True) == config
        cancelled = with_member(config, member.id, member.address, as_voter=False)
        assert not cancelled.get(member.id).becomes_voter


async def test_leader_without_a_majority_confirms_no_membership(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(timing=PATIENT)
    leader = await cluster.leader()
    await add(cluster, leader.id)
    await cluster.stop(*(name for name in cluster.running if name != leader.id))
    with pytest.raises((MembershipConflict, NoLeader)):
        await leader.members.add(leader.id, cluster.addresses[leader.id], "voter", timeout_s=0.2)
    with pytest.raises((OutcomeUnknown, NoLeader)):
        await leader.members.remove("n9", timeout_s=0.2)


async def test_removed_follower_reports_its_removal_and_disrupts_no_other_node(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    away = next(name for name in cluster.running if name != leader.id)
    await cluster.stop(away)
    cluster.timing = FAST
    await cluster.start(away)
    gone = cluster.running[away]
    await remove(cluster, away)
    await until(lambda: not gone.status.is_member, "the removed node to know")
    del cluster.running[away]
    term = (await cluster.leader()).status.term
    await asyncio.sleep(4 * FAST.election_timeout_s_max)
    assert not gone.status.ready
    assert (await cluster.append(b"x")).term == term
    await gone.stop()
    with pytest.raises(UnknownMember):
        await remove(cluster, away)


async def test_leader_steps_down_before_it_is_removed(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    with pytest.raises(NotLeader) as answered:
        await leader.members.remove(leader.id, timeout_s=60)
    successor = cluster.running[answered.value.leader]
    await until(
        lambda: successor.status.is_leader and successor.status.ready, "the successor to lead"
    )
    await successor.members.remove(leader.id, timeout_s=60)
    await cluster.running.pop(leader.id).stop()
    await all_see(cluster, voters(*cluster.running))
    await cluster.append(b"x")


async def test_the_last_voter_stays(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(1)
    with pytest.raises(MembershipConflict):
        await remove(cluster, "n1")


async def test_one_node_grows_to_three_and_shrinks_again(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(1)
    await cluster.append(b"a")
    await cluster.prepare_to_grow()
    for name in ("n2", "n3"):
        await cluster.start_new(name)
        await add(cluster, name)
    await cluster.append(b"b")
    await all_see(cluster, voters("n1", "n2", "n3"))
    for name in ("n1", "n2"):
        await remove(cluster, name)
        await cluster.running.pop(name).stop()
    await cluster.append(b"c")
    assert await cluster.values("n3") == [b"a", b"b", b"c"]


async def test_a_dead_node_is_replaced(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.append(b"a")
    dead = next(n for n, node in cluster.running.items() if not node.status.is_leader)
    await cluster.stop(dead)
    await remove(cluster, dead)
    await cluster.start_new("n4")
    await add(cluster, "n4")
    await all_see(cluster, voters(*cluster.running))
    await cluster.append(b"b")
    assert await cluster.values("n4") == [b"a", b"b"]


async def test_node_needed_for_the_majority_is_not_removed(make_cluster: MakeCluster) -> None:
    timing = dataclasses.replace(PATIENT, check_quorum_s=1.5)
    cluster = await make_cluster(timing=timing)
    leader = await cluster.leader()
    lost, needed = (name for name in cluster.running if name != leader.id)
    await cluster.stop(lost)
    await until(
        lambda: (leader._engine.core.last_seen_s(lost) or 0) > timing.check_quorum_s,
        "the leader to take the stopped node for lost",
    )
    with pytest.raises(MembershipConflict, match="no reachable majority"):
        await leader.members.remove(needed, timeout_s=60)
    await leader.members.remove(lost, timeout_s=60)
    await leader.members.remove(needed, timeout_s=60)


async def test_a_node_moves_to_another_address(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    name = next(n for n, node in cluster.running.items() if not node.status.is_leader)
    at = ("127.0.0.1", free_ports(1)[0])
    leader = await cluster.leader()
    with pytest.raises(MembershipConflict, match="still running"):
        await leader.members.add(name, at, "voter", timeout_s=60)
    await cluster.stop(name)
    await until(lambda: not leader.members._is_alive(name), "the leader to notice the stop")
    cluster.addresses[name] = at
    await cluster.start(name)
    await leader.members.add(name, at, "voter", timeout_s=60)
    await cluster.append(b"x")
    assert await cluster.values(name) == [b"x"]


async def test_cluster_reforms_after_all_addresses_change(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster()
    await cluster.append(b"a")
    await cluster.stop()
    ports = free_ports(3)
    cluster.addresses = {f"n{i}": ("127.0.0.1", port) for i, port in enumerate(ports, 1)}
    await cluster.start()
    assert await cluster.append(b"b")


async def test_an_address_belongs_to_one_node(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    leader = await cluster.leader()
    with pytest.raises(MembershipConflict):
        await leader.members.add("n4", cluster.addresses["n1"], "voter", timeout_s=60)


async def test_an_empty_disk_under_an_old_id_counts_only_after_it_has_caught_up(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="cute_logger.replication.raft.leading")

    def steps() -> list[str]:
        changes = [r for r in caplog.records if r.message == "changing membership"]
        return [vars(change)["members"][name] for change in changes]

    cluster = await make_cluster()
    await cluster.append(b"a")
    name = next(n for n, node in cluster.running.items() if not node.status.is_leader)
    await cluster.stop(name)
    wipe(cluster, name)
    await cluster.start(name, joins=True)
    await until(lambda: steps()[-2:] == ["learner", "voter"], "the node to count again")
    await all_see(cluster, voters("n1", "n2", "n3"))
    await cluster.append(b"b")
    assert await cluster.values(name) == [b"a", b"b"]


async def test_empty_disk_cannot_help_elect_a_leader(make_cluster: MakeCluster) -> None:
    """An outdated node and a node that lost its disk form a majority,
    but must not elect a leader."""
    cluster = await make_cluster(timing=FAST)
    leader = await cluster.leader()
    slow, lost = (name for name in cluster.running if name != leader.id)
    await cluster.append(b"known to all")
    await cluster.stop(slow)
    await cluster.append(b"on two disks")
    await cluster.stop()
    wipe(cluster, lost)
    await cluster.start(slow, lost)
    await asyncio.sleep(6 * FAST.election_timeout_s_max)
    assert all(node.status.leader_id is None for node in cluster.running.values())

    await cluster.start(leader.id)
    await cluster.leader()
    await all_see(cluster, voters("n1", "n2", "n3"))
    assert await cluster.values(slow) == [b"known to all", b"on two disks"]
    assert await cluster.values(lost) == [b"known to all", b"on two disks"]


async def test_a_second_process_under_a_used_id_is_turned_away(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await make_cluster()
    name = next(n for n, node in cluster.running.items() if not node.status.is_leader)
    peers = {peer: at for peer, at in cluster.addresses.items() if peer != name}
    at = ("127.0.0.1", free_ports(1)[0])
    folder = str(cluster.folder_of("twin"))
    twin = await Replica.start(ReplicaConfig(name, folder, at, peers, timing=FAST))
    try:
        await until(
            lambda: [r for r in caplog.records if r.message == "another node refuses this one"],
            "the twin to be told",
        )
        assert any("is running" in vars(r).get("reason", "") for r in caplog.records)
        await cluster.append(b"x")
        assert await cluster.values(name) == [b"x"]
        assert twin.status.leader_id is None
    finally:
        await twin.stop()


async def test_of_two_changes_at_once_one_is_refused(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    for name in ("n4", "n5"):
        await cluster.start_new(name)
    outcomes = await asyncio.gather(add(cluster, "n4"), add(cluster, "n5"), return_exceptions=True)
    assert sorted(type(each) for each in outcomes if each) == [MembershipConflict]


async def test_all_restart_with_the_members_that_the_log_knows(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await make_cluster()
    await cluster.start_new("n4")
    await add(cluster, "n4")
    await remove(cluster, "n1")
    await cluster.running.pop("n1").stop()
    await cluster.append(b"a")
    await cluster.stop()
    await cluster.start("n2", "n3", "n4")
    await cluster.leader()
    await all_see(cluster, voters("n2", "n3", "n4"))
    assert any("configured members differ" in record.message for record in caplog.records)
    await cluster.stop("n2")
    await cluster.append(b"b")
    assert await cluster.values("n4") == [b"a", b"b"]


async def test_long_absent_node_finds_its_cluster(
    make_cluster: MakeCluster,
) -> None:
    """The node returns when only one member that it knows is left,
    and the leader is unknown to it."""
    cluster = await make_cluster()
    sleeper, *rest = (n for n, node in cluster.running.items() if not node.status.is_leader)
    leader = (await cluster.leader()).id
    await cluster.stop(sleeper)
    for name in ("n4", "n5"):
        await cluster.start_new(name)
        await add(cluster, name)
    for name in (rest[0], leader):
        await remove(cluster, name)
        await cluster.running.pop(name).stop()
    await cluster.append(b"a")
    await cluster.start(sleeper)
    await cluster.leader()
    assert await cluster.values(sleeper) == [b"a"]


async def test_nodes_absent_together_find_their_cluster(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They can reach each other, but know none of the other current members."""
    monkeypatch.setattr(reports, "LEADERLESS_S", 1.0)
    cluster = await make_cluster()
    await cluster.start_new("n4")
    await add(cluster, "n4", "learner")
    leader = (await cluster.leader()).id
    voter, other = (name for name in cluster.initial_members if name != leader)
    await cluster.stop(voter, "n4")
    for new, old in (("n5", other), ("n6", leader)):
        await cluster.start_new(new)
        await add(cluster, new)
        await remove(cluster, old)
        await cluster.stop(old)
    await cluster.append(b"a")
    await cluster.start(voter, "n4")
    await cluster.leader()
    assert await cluster.values(voter) == await cluster.values("n4") == [b"a"]


async def test_empty_disk_catches_up_past_the_removal_of_nodes_that_were_added_again(
    make_cluster: MakeCluster,
) -> None:
    """On its way, it has a member list that has removed all of the other current members."""
    cluster = await make_cluster()
    kept = (await cluster.leader()).id
    others = [name for name in cluster.initial_members if name != kept]
    for name in others:
        await remove(cluster, name)
        await cluster.stop(name)
    values = [bytes([number]) * 500_000 for number in range(20)]  # more than is in flight at once
    for value in values:
        await cluster.append(value)
    for name in others:
        await cluster.start(name)
        await add(cluster, name)
    await cluster.stop(kept)
    shutil.rmtree(cluster.folder_of(kept))
    await cluster.leader()
    await cluster.start(kept, joins=True)
    assert await cluster.values(kept) == values


async def test_node_never_joins_another_cluster(make_cluster: MakeCluster) -> None:
    """A node that knows its cluster exchanges no messages with another cluster."""
    cluster = await make_cluster(1)
    await cluster.prepare_to_grow()
    await cluster.start_new("n2")
    await cluster.running.pop("n2").stop()
    with DataFolder.open(str(cluster.folder_of("n2")), "n2") as folder:
        folder.keep_cluster_id("another")
    await cluster.start("n2")
    lost = cluster.running.pop("n2")
    with pytest.raises(OutcomeUnknown):
        await add(cluster, "n2", timeout_s=1)
    assert lost.status.leader_id is None
    await lost.stop()
