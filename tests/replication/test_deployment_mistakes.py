"""Outdated settings, mistyped addresses and hasty removals neither split nor stop a cluster."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace

import pytest

from cute_logger.common.health import availability
from cute_logger.replication.config import ReplicaConfig, address_text
from cute_logger.replication.engine.health import reports
from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.replica import Replica
from support.ports import free_ports
from support.replicas import Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def admit_strangers_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reports, "LEADERLESS_S", 0.1)
    monkeypatch.setattr(reports, "REPORT_S", 0.1)


async def without_founders(make_cluster: MakeCluster, founders: int = 1) -> Cluster:
    """Return a cluster that has grown, and whose first nodes are down and have lost their disks."""
    cluster = await make_cluster(founders)
    if founders == 1:
        await cluster.prepare_to_grow()
    for number in range(founders + 1, 2 * founders + 2):
        await cluster.start_new(name := f"n{number}")
        leader = await cluster.leader()
        await leader.members.add(name, cluster.addresses[name], "voter", timeout_s=60)
    await cluster.append(b"old")
    for name in cluster.running:
        assert await cluster.values(name) == [b"old"]
    for name in cluster.initial_members:
        await cluster.stop(name)
        shutil.rmtree(cluster.folder_of(name))
    return cluster


async def test_emptied_first_node_neither_bootstraps_nor_joins(make_cluster: MakeCluster) -> None:
    cluster = await without_founders(make_cluster)
    folder, address = str(cluster.folder_of("n1")), cluster.addresses["n1"]
    config = ReplicaConfig("n1", folder, address, {}, bootstrap_wait_s=600)
    node = cluster.running["n1"] = await Replica.start(config)
    await until(lambda: "--join" in str(node.status.waits_for()), "the cluster to dial")
    node._engine.core.bootstrap.listen(0)
    await asyncio.sleep(1)  # the peers dial again, and it has long been leaderless
    assert (node.status.term, node.status.cluster_id) == (0, None)
    with pytest.raises(MembershipConflict, match="has data"):
        await node.members.bootstrap([], timeout_s=60)
    await cluster.stop("n1")
    await cluster.start("n1", joins=True)
    assert await cluster.values("n1") == [b"old"]


async def test_rejoining_first_node_does_not_call_its_peers_strangers(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await without_founders(make_cluster)
    monkeypatch.setattr(reports, "LEADERLESS_S", 600)
    config = ReplicaConfig("n1", str(cluster.folder_of("n1")), cluster.addresses["n1"], {})
    node = cluster.running["n1"] = await Replica.start(replace(config, joins=True))
    status = cluster.running["n2"].status
    await until(lambda: "it refuses" in str(status.cluster().nodes[0]), "the refusal")
    assert "admits it within seconds" in str(status.cluster().nodes[0])
    assert "all nodes are present" not in str(node.status.assess(node.status.cluster()))


async def test_two_emptied_first_nodes_do_not_bootstrap_once_dialled(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await without_founders(make_cluster, 2)
    monkeypatch.setattr(reports, "LEADERLESS_S", 600)
    await cluster.start("n1")
    await until(lambda: "--join" in str(cluster.running["n1"].status.waits_for()), "a dial")
    await cluster.start("n2")
    await asyncio.sleep(0.5)
    monkeypatch.setattr(reports, "LEADERLESS_S", 0.1)
    assert await cluster.values("n1") == await cluster.values("n2") == [b"old"]


async def test_second_cluster_is_reported_by_both_sides(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await without_founders(make_cluster)
    await cluster.stop()
    await cluster.start("n1")
    second = (await cluster.leader()).status
    await cluster.start("n2")
    first = cluster.running["n2"].status
    await until(lambda: first.cluster().other_clusters == {"n1": second.cluster_id}, "n2 to see it")
    assert second.cluster().other_clusters == {"n2": first.cluster_id}
    assert [each.levelname for each in caplog.records if "lists this node" in each.msg] == ["ERROR"]


@pytest.mark.parametrize("is_outdated", [False, True])
async def test_empty_node_warns_of_peers_outside_its_settings(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, is_outdated: bool
) -> None:
    cluster = await make_cluster()
    await cluster.stop("n3")
    shutil.rmtree(cluster.folder_of("n3"))
    true = {address_text(cluster.addresses[name]) for name in ("n1", "n2")}
    if is_outdated:
        cluster.addresses |= {name: ("127.0.0.1", free_ports(1)[0]) for name in ("n1", "n2")}
    await cluster.start("n3")
    assert await cluster.values("n3") == []
    warned = {each.address for each in caplog.records if "admitted a peer" in each.msg}
    assert (bool(warned), warned <= true) == (is_outdated, True)


@pytest.mark.parametrize("demotes", [False, True])
async def test_voter_stays_if_another_has_just_crashed(
    make_cluster: MakeCluster, demotes: bool
) -> None:
    cluster = await make_cluster()
    await cluster.append(b"before")
    leader = await cluster.leader()
    healthy, crashed = (name for name in cluster.running if name != leader.id)
    await cluster.crash(crashed)
    change = (
        leader.members.add(healthy, cluster.addresses[healthy], "learner", timeout_s=0.3)
        if demotes
        else leader.members.remove(healthy, timeout_s=0.3)
    )
    with pytest.raises(MembershipConflict, match="no reachable majority"):
        await change
    await leader.members.remove(crashed, timeout_s=60)
    await cluster.append(b"after")


async def test_mistyped_address_is_corrected_while_the_node_runs(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.stop("n3")
    leader, true = await cluster.leader(), cluster.addresses["n3"]
    typo, other = (("127.0.0.1", port) for port in free_ports(2))
    await until(lambda: not leader.status.cluster().nodes[2].connected, "n3 to be missed")
    await leader.members.add("n3", typo, None, timeout_s=60)
    await cluster.start("n3")
    await cluster.values("n3")
    (note,) = availability.notes(leader.status.cluster())
    assert f"`cute cluster add n3 {address_text(true)}`" in note.reason
    with pytest.raises(MembershipConflict, match=address_text(true)):
        await leader.members.add("n3", other, None, timeout_s=60)
    assert (await leader.members.add("n3", true, None, timeout_s=60)).raft == address_text(true)


async def test_node_that_moves_without_a_leader_is_told_the_way(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster()
    await cluster.stop("n2", "n3")
    moved = cluster.addresses["n3"] = ("127.0.0.1", free_ports(1)[0])
    await cluster.start("n3")
    advice = f"if that is done or there is no leader, restart n1 with n3={address_text(moved)}"
    await until(lambda: advice in str(cluster.running["n3"].status.waits_for()), "the advice")
    await cluster.stop("n1")
    await cluster.start("n1")
    await cluster.append(b"after")
