"""A recovered cluster dials the voters that it has left out, so that they bootstrap no other."""

from __future__ import annotations

import math
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from cute_logger.replication import levels
from cute_logger.replication.config import ReplicaConfig
from cute_logger.replication.engine.health import reports
from cute_logger.replication.engine.recovery.forced_recovery import force, rebootstrap
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.replication.errors import UnknownMember
from cute_logger.replication.raft import bootstrap
from cute_logger.replication.raft.members import Config, Member, with_former_voters
from cute_logger.replication.replica import Replica
from cute_logger.storage.filesystem import OS_FILES
from support.certificates import certified
from support.ports import free_ports
from support.replicas import Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow

FIRST_SITE = ("n1", "n2", "n3")


async def with_lost_site(
    make_cluster: MakeCluster, certificates: Path | None = None
) -> tuple[Cluster, str]:
    """Return a stopped cluster in which only the learner n4 has its disk, and the cluster's id."""
    cluster = await make_cluster(certificates=certificates)
    await cluster.start_new("n4")
    leader = await cluster.leader()
    await leader.members.add("n4", cluster.addresses["n4"], "learner", timeout_s=60)
    await until(lambda: cluster.running["n4"].status.feature_level == levels.NEWEST_LEVEL)
    await cluster.append(b"old")
    await cluster.values("n4")
    await cluster.stop()
    for name in FIRST_SITE:
        shutil.rmtree(cluster.folder_of(name))
    return cluster, leader.status.cluster_id or ""


def force_n4(cluster: Cluster, old: str, *, is_rehearsal: bool = False) -> None:
    members = {"n4": cluster.addresses["n4"]}
    force(str(cluster.folder_of("n4")), "n4", members, old, is_rehearsal=is_rehearsal)


def dialled_by(node: Replica) -> list[str]:
    return sorted(voter.id for voter in node._peers._former_voters._dials)


def claimed_at(node: Replica) -> float:
    claim = node._engine.core.members.claimed_by
    return -math.inf if claim is None else claim[1]


@pytest.mark.real
@pytest.mark.parametrize("has_tls", [False, True])
async def test_reinstalled_site_waits_and_can_be_added(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_tls: bool
) -> None:
    monkeypatch.setattr(bootstrap, "CLAIM_S", math.inf)  # or a stall would outlast the claim
    monkeypatch.setattr(reports, "LEADERLESS_S", 0.1)
    certificates = tmp_path / "certificates" if has_tls else None
    if certificates is not None:
        certified(certificates, *FIRST_SITE, "n4")
    cluster, old = await with_lost_site(make_cluster, certificates)
    force_n4(cluster, old)
    await cluster.start("n4")
    for name in FIRST_SITE:
        await cluster.start(name)
        await until(lambda name=name: claimed_at(cluster.running[name]) > -math.inf, "a dial")
    empty = [cluster.running[name] for name in FIRST_SITE]

    # A node that has long had no leader admits the caller, which must still dial again.
    await until(lambda: all("n4" in node._peers.hellos for node in empty), "the admission")
    admitted_at = max(map(claimed_at, empty))
    await until(lambda: min(map(claimed_at, empty)) > admitted_at, "further dials")
    assert not any(node._engine.core.bootstrap.may_campaign() for node in empty)
    assert [node.status.cluster_id for node in empty] == [None] * 3

    new = cluster.running["n4"]
    await until(lambda: new.status.ready)
    await new.members.add("n1", cluster.addresses["n1"], "learner", timeout_s=60)
    assert await cluster.values("n1") == [b"old"]
    assert dialled_by(new) == dialled_by(cluster.running["n1"]) == ["n2", "n3"]


async def test_dialled_node_logs_its_refusal_once(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(reports, "LEADERLESS_S", 0.1)
    cluster, old = await with_lost_site(make_cluster)
    force_n4(cluster, old)
    await cluster.start("n4")
    caplog.clear()
    await cluster.start("n1")
    await until(lambda: cluster.running["n1"]._peers._refusals["n4"] >= 4, "repeated refusals")
    assert caplog.messages.count("another node refuses this one") == 1


async def test_removal_ends_the_dialling_for_good(make_cluster: MakeCluster) -> None:
    cluster, old = await with_lost_site(make_cluster)
    force_n4(cluster, old)
    await cluster.start("n4")
    new = await cluster.leader()
    await new.members.remove("n2", timeout_s=60)
    assert dialled_by(new) == ["n1", "n3"]
    with pytest.raises(UnknownMember):
        await new.members.remove("n2", timeout_s=60)
    await cluster.stop()
    assert dialled_by(new) == []
    await cluster.start("n4")
    assert dialled_by(cluster.running["n4"]) == ["n1", "n3"]


@pytest.mark.parametrize("kind", ["rehearsal", "restore", "copy", "earlier level"])
async def test_no_other_cluster_dials_them(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """Each is made from a cluster that has former voters itself, except for the earlier level."""
    cluster, old = await with_lost_site(make_cluster)
    folder, address = str(cluster.folder_of("n4")), cluster.addresses["n4"]
    if kind == "earlier level":
        monkeypatch.setattr(levels, "FORMER_VOTERS", levels.NEWEST_LEVEL + 1)
    recovered_id = force(folder, "n4", {"n4": address}, old).new_cluster_id
    if kind == "rehearsal":
        force_n4(cluster, recovered_id, is_rehearsal=True)
    elif kind == "restore":
        with closing(open_folder(ReplicaConfig("n4", folder, address, {}), OS_FILES)) as recovered:
            rebootstrap(recovered, {"n4": address}, "a backup")
    elif kind == "copy":
        cluster.addresses["n4"] = ("127.0.0.1", free_ports(1)[0])
    await cluster.start("n4")
    assert dialled_by(cluster.running["n4"]) == []


def test_former_voters_are_those_whose_id_and_address_no_member_has() -> None:
    def member(name: str, host: str = "", **fields: bool) -> Member:
        return Member(name, host or name, 1, **fields)

    def former(config: Config) -> list[str]:
        return [voter.id for voter in config.former_voters]

    old = Config.of(
        [
            *map(member, ("kept", "moved", "lost", "replaced")),
            member("learner", is_voter=False),
            member("promoted", is_voter=False, becomes_voter=True),
        ]
    )
    named = [member("kept"), member("moved", "elsewhere"), member("new", "replaced")]
    recovered = with_former_voters(Config.of(named), old)
    assert former(recovered) == ["lost", "promoted"]
    assert former(recovered.put(member("lost", "another"))) == ["promoted"]
    assert former(recovered.put(member("another", "lost"))) == ["promoted"]
    again = with_former_voters(Config.of(named[:2]), recovered)
    assert former(again) == ["lost", "promoted", "new"]
