"""After the permanent loss of a majority, one node's data becomes a new cluster."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits, ReplicaConfig
from cute_logger.replication.engine.recovery.forced_recovery import (
    EVENTS,
    NotConfirmed,
    Recovery,
    force,
)
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.replication.model.group_metadata import GroupMetadata, MemberRow
from cute_logger.replication.raft.members import Config, Member, bootstrap_members
from cute_logger.replication.streams.inspection.survey import Survey, survey
from cute_logger.replication.streams.inspection.verification import Verification
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from support.replicas import FAST, Cluster, MakeCluster, kafka_append_of
from support.waiting import until

pytestmark = pytest.mark.slow


def look_at(cluster: Cluster, name: str) -> Survey:
    with StoppedFolder.open(str(cluster.folder_of(name))) as folder:
        return survey(folder)


async def crashed(make_cluster: MakeCluster, *values: bytes) -> Cluster:
    """Return a cluster with these records after `kill -9`; n3 lacks the last record."""
    cluster = await make_cluster(limits=Limits(checkpoint_s=0.05), timing=FAST)
    for value in values[:-1]:
        await cluster.append(value)
    await cluster.values("n3")
    await cluster.crash("n3")
    await cluster.append(values[-1])
    for name in ("n1", "n2"):
        await cluster.values(name)
    for name in ("n1", "n2"):
        await cluster.crash(name)
    return cluster


def force_n1(cluster: Cluster, confirmed: str | None = None) -> Recovery:
    known = look_at(cluster, "n1").cluster_id or ""
    return force(str(cluster.folder_of("n1")), "n1", cluster.addresses, confirmed or known)


async def test_the_node_with_the_newest_log_is_ahead(make_cluster: MakeCluster) -> None:
    cluster = await crashed(make_cluster, b"a", b"b", b"c")
    n1, n3 = look_at(cluster, "n1"), look_at(cluster, "n3")
    assert n1.reach > n3.reach
    assert n1.cluster_id == n3.cluster_id is not None
    assert [each.streams["s"].records for each in (n1, n3)] == [3, 2]
    assert n1 == look_at(cluster, "n1"), "it changed something"


async def test_one_nodes_data_becomes_a_new_cluster(make_cluster: MakeCluster) -> None:
    cluster = await crashed(make_cluster, b"a", b"b", b"c")
    before = look_at(cluster, "n1")
    done = force_n1(cluster)
    assert done.streams == before.streams
    after = look_at(cluster, "n1")
    assert after.cluster_id == done.new_cluster_id != before.cluster_id
    assert after.reach > before.reach

    shutil.rmtree(cluster.folder_of("n2"))
    await cluster.start()
    old, new = cluster.running["n3"].status, cluster.running["n1"].status
    await until(lambda: cluster.running["n2"].status.ready, "the empty one to join")
    await until(lambda: "belongs to cluster" in str(old.waits_for()), "the old one to be told")
    assert old.leader_id is None

    await cluster.stop("n3")
    cluster.folder_of("n3").rename(cluster.folder_of("n3.old"))
    await cluster.start("n3")
    await until(
        lambda: {node.role for node in new.cluster().nodes} == {"voter"}, "all three to vote"
    )
    await cluster.append(b"d", idempotency_key="d")
    for name in cluster.initial_members:
        assert await cluster.values(name) == [b"a", b"b", b"c", b"d"]
        (event,) = await cluster.values(name, EVENTS)
        assert json.loads(event or b"")["old_cluster_id"] == before.cluster_id
    await cluster.stop("n1")
    await cluster.append(b"e", idempotency_key="e")


def numbers_given(cluster: Cluster, count: int) -> set[tuple[str, int]]:
    """Return the producer ids and leases that n1's data would issue next, without changing it."""
    config = ReplicaConfig("n1", str(cluster.folder_of("n1")), cluster.addresses["n1"], {})
    with closing(open_folder(config, OS_FILES)) as recovered:
        machine = recovered.machine
        producers = [machine.producers.register(None, 0) for _ in range(count)]
        leases = [machine.groups.next_lease() for _ in range(count)]
    return {("producer", each[0]) for each in producers} | {("lease", each) for each in leases}


async def test_identifiers_issued_by_the_old_cluster_are_not_reused(
    make_cluster: MakeCluster,
) -> None:
    """The old cluster's latest clients keep running, and must not be confused with new clients."""
    cluster = await crashed(make_cluster, b"a", b"b")
    since = numbers_given(cluster, 1000)
    force_n1(cluster)
    assert not numbers_given(cluster, 1000) & since


async def test_leases_continue_above_any_the_old_cluster_could_have_issued(
    make_cluster: MakeCluster,
) -> None:
    """Leases are fencing tokens, and every request of a worker takes one."""
    cluster = await crashed(make_cluster, b"a")
    force_n1(cluster)
    (lease,) = (number for kind, number in numbers_given(cluster, 1) if kind == "lease")
    assert 10_000 * 365 * 86_400 < lease < 2**53


async def test_omitted_node_becomes_a_former_member(make_cluster: MakeCluster) -> None:
    """The omitted node's key is no longer accepted as a member's."""
    cluster = await crashed(make_cluster, b"a", b"b")
    cluster.initial_members.remove("n3")
    del cluster.addresses["n3"]
    force_n1(cluster)
    await cluster.start("n1")
    members = cluster.running["n1"]._engine.core.members.newest
    assert [member.id for member in members.members] == ["n1", "n2"]
    assert members.former == ("n3",)


def test_learners_and_drained_nodes_keep_their_roles() -> None:
    """A learner may be remote. The recovering node becomes a voter, whatever its previous role."""
    before = Config.of(
        [
            Member("n1", "a", 1, is_voter=False, disk_id="old"),
            Member("n2", "b", 1, is_drained=True, disk_id="old"),
            Member("n3", "c", 1, is_voter=False, disk_id="old"),
        ]
    )
    addresses = {name: (name, 2) for name in ("n1", "n2", "n3", "n4")}
    after = bootstrap_members(before, addresses, "n1", "new")
    assert after.members == (
        Member("n1", "n1", 2, disk_id="new"),
        Member("n2", "n2", 2, is_voter=False, becomes_voter=True, is_drained=True),
        Member("n3", "n3", 2, is_voter=False),
        Member("n4", "n4", 2, is_voter=False, becomes_voter=True),
    )


def undo(folder: Path, done: Recovery) -> None:
    """Copy the saved files back, as the runbook does."""
    shutil.copytree(folder / done.kept_in, folder, dirs_exist_ok=True)
    shutil.rmtree(folder / done.kept_in)


@pytest.mark.parametrize("is_repeated", [False, True], ids=["once", "repeated"])
@pytest.mark.parametrize("has_checkpoint", [False, True], ids=["log", "checkpoint"])
async def test_forced_recovery_can_be_undone(
    make_cluster: MakeCluster, has_checkpoint: bool, is_repeated: bool
) -> None:
    """The saved copy is complete, in case the lost disks come back after all."""
    cluster = await make_cluster(limits=Limits(checkpoint_after_trim_s=60), timing=FAST)
    await (await cluster.leader()).writes.create_stream("gone", {}, timeout_s=60)
    await cluster.append(b"x", stream="gone")
    await cluster.append(b"a")
    if has_checkpoint:
        await cluster.values("n1")
        await cluster.stop("n1")
        await cluster.start("n1")
    await (await cluster.leader()).writes.delete_stream("gone", timeout_s=60)
    await cluster.append(b"b")
    await cluster.values("n1")
    for name in cluster.addresses:
        await cluster.crash(name)
    folder, before = cluster.folder_of("n1"), look_at(cluster, "n1")
    assert (folder / "checkpoint").exists() == has_checkpoint
    identity = (folder / "node").read_bytes()

    done = force_n1(cluster)
    if is_repeated:
        with pytest.raises(NotConfirmed):
            force_n1(cluster, before.cluster_id)
    undo(folder, done)
    assert look_at(cluster, "n1") == before
    with StoppedFolder.open(str(folder)) as stopped:
        assert [each for each in Verification(stopped).run() if each.is_damage] == []
    await cluster.start()
    for name in cluster.addresses:
        assert await cluster.values(name) == [b"a", b"b"]
    assert (folder / "node").read_bytes() == identity, "it was taken for damaged or rolled back"


async def test_forced_recovery_requires_the_cluster_id(make_cluster: MakeCluster) -> None:
    cluster = await crashed(make_cluster, b"a", b"b")
    before = look_at(cluster, "n1")
    with pytest.raises(NotConfirmed):
        force_n1(cluster, "another")
    assert look_at(cluster, "n1") == before


async def test_kafkas_members_join_again_and_its_producers_abort(make_cluster: MakeCluster) -> None:
    """This includes a producer with no open transaction on this node, which may have missed one."""
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"a")
    leader = await cluster.leader()
    append = await kafka_append_of(leader, b"held")
    busy, idle = [
        await leader.producers.register(name, transaction_ms=60_000, timeout_s=60)
        for name in ("busy", "idle")
    ]
    roster = GroupMetadata(1, members={"a": MemberRow("a", None, "", "", 60_000, 60_000, {})})
    await leader.group_metadata.put("g", roster, after=None, timeout_s=60)
    await leader.open_transactions.hold(busy, 0, append, timeout_s=60)
    await cluster.values("n1")
    for name in ("n1", "n2", "n3"):
        await cluster.crash(name)
    force_n1(cluster)
    config = ReplicaConfig("n1", str(cluster.folder_of("n1")), cluster.addresses["n1"], {})
    with closing(open_folder(config, OS_FILES)) as recovered:
        machine = recovered.machine
        assert (machine.group_metadata.by_group, machine.open_transactions.size) == ({}, 0)
        assert [machine.open_transactions.is_lost(each) for each in (busy, idle)] == [True, True]
