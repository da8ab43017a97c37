"""A cluster bootstraps when all its nodes are present with empty disks,
or on an operator's order."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.replication.errors import MembershipConflict, UnknownMember
from cute_logger.replication.streams.inspection.survey import survey
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from support.replicas import FAST, Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


async def restart_without_disks(
    cluster: Cluster, *lost: str, starting: tuple[str, ...] = ()
) -> None:
    """Stop all nodes, and restart some with empty disks and unchanged settings."""
    await cluster.stop()
    for name in lost:
        cluster.folder_of(name).rename(cluster.folder_of(f"{name}.lost"))
    await cluster.start(*starting)


async def nobody_leads(cluster: Cluster) -> None:
    for _ in range(4):
        await asyncio.sleep(FAST.election_timeout_s_max)
        assert {node.status.leader_id for node in cluster.running.values()} == {None}


async def test_majority_with_empty_disks_does_not_bootstrap(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"kept")
    cluster_id = (await cluster.leader()).status.cluster().cluster_id
    await restart_without_disks(cluster, "n2", "n3")
    await nobody_leads(cluster)
    keeper, *empty = (cluster.running[name].status for name in ("n1", "n2", "n3"))
    assert set(keeper.waits_for()) == {"n2", "n3"}
    assert all("another disk" in reason for reason in keeper.waits_for().values())
    for status in empty:
        assert status.is_bootstrapping
        assert status.waits_for() == {"n1": f"has data of cluster {cluster_id}"}

    await cluster.stop()
    for name in ("n2", "n3"):
        cluster.folder_of(name).rename(cluster.folder_of(f"{name}.empty"))
        cluster.folder_of(f"{name}.lost").rename(cluster.folder_of(name))
    await cluster.start()
    await cluster.append(b"goes on")
    assert await cluster.values("n3") == [b"kept", b"goes on"]


async def test_majority_with_empty_disks_waits_even_if_no_node_has_data(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"kept")
    await restart_without_disks(cluster, "n2", "n3", starting=("n2", "n3"))
    await nobody_leads(cluster)
    assert cluster.running["n2"].status.waits_for() == {"n1": "cannot be reached"}


async def test_one_empty_disk_joins_the_cluster_of_the_others(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.append(b"kept")
    await restart_without_disks(cluster, "n3")
    await cluster.append(b"more")
    assert await cluster.values("n3") == [b"kept", b"more"]


async def test_cluster_bootstraps_without_a_node_declared_lost(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    await restart_without_disks(cluster, "n1", "n2", "n3", starting=("n1", "n2"))
    await nobody_leads(cluster)
    members = cluster.running["n1"].members
    with pytest.raises(MembershipConflict, match="is reachable"):
        await members.bootstrap(["n2"], timeout_s=60)
    with pytest.raises(UnknownMember):
        await members.bootstrap(["n9"], timeout_s=60)
    assert await members.bootstrap(["n3"], timeout_s=60) == "n1"
    await (await cluster.leader()).writes.create_stream("s", {}, timeout_s=60)
    await cluster.append(b"a")
    with pytest.raises(MembershipConflict, match="cannot bootstrap: this node has data"):
        await members.bootstrap(["n3"], timeout_s=60)

    await cluster.start("n3")
    await until(lambda: cluster.running["n3"].status.ready, "the late one to join")
    assert await cluster.values("n3") == [b"a"]
    await cluster.stop("n1")
    await cluster.append(b"b")


async def test_bootstrap_is_refused_while_a_node_has_data(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"kept")
    await restart_without_disks(cluster, "n2", "n3")
    await cluster.stop("n3")
    members = cluster.running["n2"].members
    await until(lambda: "n3" in cluster.running["n2"].status.waits_for(), "n3 to be missed")
    bootstrap = cluster.running["n2"]._engine.core.bootstrap
    await until(lambda: "n1" in bootstrap.peers_with_data(), "n1 to introduce itself")
    with pytest.raises(MembershipConflict, match="n1 has data"):
        await members.bootstrap(["n3"], timeout_s=60)


async def test_data_declared_lost_is_kept_when_its_node_returns(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(timing=FAST)
    await cluster.append(b"kept")
    await restart_without_disks(cluster, "n2", "n3", starting=("n2", "n3"))
    await cluster.running["n2"].members.bootstrap(["n1"], timeout_s=30)
    await (await cluster.leader()).writes.create_stream("s", {}, timeout_s=60)

    await cluster.start("n1")
    keeper = cluster.running["n1"]
    await until(
        lambda: all("belongs to cluster" in why for why in keeper.status.waits_for().values()),
        "the one with the data to be refused",
    )
    assert set(keeper.status.waits_for()) == {"n2", "n3"}
    await cluster.crash("n1")
    with StoppedFolder.open(str(cluster.folder_of("n1"))) as folder:
        assert survey(folder).streams["s"].records == 1
