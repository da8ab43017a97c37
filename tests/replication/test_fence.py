"""The fence: who may set it, and what a fenced node keeps when it joins the new cluster.

The simulator's mode `sites` tests the fence under partitions, restarts and power failures.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from cute_logger.replication.config import Limits, ReplicaConfig
from cute_logger.replication.engine.recovery.fenced_folder import overrule, read_fence, rejoin
from cute_logger.replication.engine.recovery.forced_recovery import NotConfirmed, force, rebootstrap
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.model.types import Append
from cute_logger.replication.raft.fence import apply_succession
from cute_logger.replication.raft.members import Config, Member, Members, with_succession
from cute_logger.replication.raft.messages import PROTOCOL, Hello, Refusal, encode_frame
from cute_logger.replication.replica import Replica
from cute_logger.replication.transport.admission import admission_refusal
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.node_mark import Succession
from support.command import Finished, cute_here
from support.data_folders import contents
from support.ports import free_ports
from support.replicas import Cluster, MakeCluster, append_of
from support.waiting import until

pytestmark = pytest.mark.slow

TAKEN_OVER = Succession("old", "new", "n4", "disk of n4", 10, 1)


def members_of(cluster_id: str, succession: Succession | None = None) -> Members:
    config = Config.of(Member(name, name, 0, disk_id=f"disk of {name}") for name in ("n1", "n4"))
    members = Members("n1", "disk of n1", config)
    members.add(1, with_succession(config, succession))
    members.cluster_id = cluster_id
    return members


@pytest.mark.parametrize(
    ("peer", "changes"),
    [
        ("stranger", {}),
        ("n4", {"old_cluster_id": "unrelated"}),
        ("n4", {"disk_id": "guessed"}),
        ("n4", {"node": "removed"}),
        ("n4", {"new_cluster_id": "given up"}),
    ],
)
def test_only_a_member_naming_this_cluster_can_fence_it(peer: str, changes: dict[str, str]) -> None:
    members = members_of("old")
    members.overruled = ("given up",)
    assert not apply_succession(members, peer, msgspec.structs.replace(TAKEN_OVER, **changes))
    assert members.fenced_by is None
    assert apply_succession(members, "n4", TAKEN_OVER)


def test_cluster_fences_only_its_predecessors() -> None:
    members = members_of("newest", TAKEN_OVER)
    again = Succession("new", "newest", "n1", "disk of n1", 20, 2)
    members.add(2, with_succession(members.newest.without("n4").put(Member("n5", "n5", 0)), again))

    def told(cluster_id: str) -> Succession | None:
        hello = Hello(PROTOCOL, "n2", cluster_id, None, "d", ("n2", 0), 1, "n1", NEWEST_LEVEL)
        refusal = admission_refusal(hello, members)
        assert refusal is not None
        return refusal.succession

    assert [told(each) for each in ("old", "new", "sibling")] == [TAKEN_OVER, again, None]
    assert not apply_succession(members, "n5", TAKEN_OVER)


def test_fenced_node_passes_the_fence_on_to_its_peers() -> None:
    members = members_of("old")
    assert apply_succession(members, "n4", TAKEN_OVER)
    hello = Hello(PROTOCOL, "n2", "old", None, "d", ("n2", 0), 1, "n1", NEWEST_LEVEL)
    refusal = admission_refusal(hello, members)
    assert refusal is not None
    assert refusal.succession == TAKEN_OVER


async def with_copy(
    make_cluster: MakeCluster, *values: bytes, limits: Limits | None = None
) -> tuple[Cluster, str]:
    """Return a cluster whose learner n4 has these records and is stopped, and the cluster's id."""
    cluster = await make_cluster(limits=limits)
    await cluster.start_new("n4")
    leader = await cluster.leader()
    await leader.members.add("n4", cluster.addresses["n4"], "learner", timeout_s=60)
    for value in values:
        await cluster.append(value)
    await cluster.values("n4")
    await cluster.stop("n4")
    return cluster, leader.status.cluster_id or ""


async def take_over(cluster: Cluster, old: str) -> Replica:
    """Start n4 as a new cluster, and wait until all others are fenced."""
    force(str(cluster.folder_of("n4")), "n4", {"n4": cluster.addresses["n4"]}, old)
    fenced = list(cluster.running.values())
    await cluster.start("n4")
    await until(lambda: all(node.status.fenced_by for node in fenced), "the fence")
    await until(lambda: cluster.running["n4"].status.ready, "n4 to lead")
    return cluster.running["n4"]


async def test_restored_copy_at_a_member_address_fences_nothing(
    make_cluster: MakeCluster,
) -> None:
    cluster, _ = await with_copy(make_cluster, b"a")
    config = ReplicaConfig("n4", str(cluster.folder_of("n4")), cluster.addresses["n4"], {})
    with closing(open_folder(config, OS_FILES)) as recovered:
        assert not rebootstrap(recovered, cluster.addresses, "a backup").fences
    old = list(cluster.running.values())
    await cluster.start("n4")
    await until(lambda: all("n4" in node._peers.refused_by for node in old), "all to meet it")
    await until(lambda: "n4" in old[0].status.cluster().other_clusters, "it to be named")
    await cluster.stop("n4")
    await cluster.append(b"b")


async def test_copy_that_fails_over_elsewhere_fences_nothing(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """The copy contacts the old nodes, and so does an attacker who replays its messages."""
    cluster, old = await with_copy(make_cluster, b"a")
    await cluster.start_new("elsewhere")
    await cluster.stop("elsewhere")
    address, copy = cluster.addresses.pop("elsewhere"), str(tmp_path / "copy")
    shutil.copytree(cluster.folder_of("n4"), copy)
    force(copy, "n4", cluster.addresses | {"n4": address}, old)
    peers = {name: cluster.addresses[name] for name in cluster.initial_members}
    node = await Replica.start(ReplicaConfig("n4", copy, address, peers))
    try:
        await until(lambda: len(node._peers.refused_by) == 3, "it to call all")
        (succession,) = node._engine.core.members.newest.successions
        hello = Hello(PROTOCOL, "n4", old, None, succession.disk_id, address, 1, "n1", NEWEST_LEVEL)
        _, writer = await asyncio.open_connection(*cluster.addresses["n1"])
        for message in (hello, Refusal("replaced", False, succession)):
            writer.write(b"".join(encode_frame(message)))
        links = cluster.running["n1"]._peers
        await until(lambda: links._rejected.get("n4", "").startswith("this data is"), "a no")
        writer.close()
        await cluster.append(b"b")
        assert not any(each.status.fenced_by for each in cluster.running.values())
    finally:
        await node.stop()


async def test_a_node_that_rejoins_keeps_what_both_clusters_have(make_cluster: MakeCluster) -> None:
    """n3 has only records that the new cluster has, all still in its log.
    n1's last record differs."""
    shared = [bytes([number]) * 100_000 for number in range(5)]
    cluster, old = await with_copy(make_cluster, *shared)
    await cluster.values("n3")
    await cluster.crash("n3")
    await cluster.append(b"old")
    await cluster.values("n1")
    with pytest.raises(NotConfirmed, match="is not fenced"):
        rejoin(str(cluster.folder_of("n3")))
    await cluster.stop("n1", "n2")
    new = await take_over(cluster, old)
    await new.writes.append(append_of(b"new"), timeout_s=60)
    await cluster.start("n1", "n3")
    await until(lambda: all(cluster.running[n].status.fenced_by for n in ("n1", "n3")), "a fence")
    await cluster.stop("n1", "n3")

    n1, n3 = (str(cluster.folder_of(name)) for name in ("n1", "n3"))
    with pytest.raises(NotConfirmed, match="missing from the new cluster: 1 of s"):
        rejoin(n1)
    with pytest.raises(NotConfirmed, match="is fenced by"):
        overrule(n1, old)
    assert read_fence(n1).new_cluster_id == new.status.cluster_id
    assert (rejoin(n1, discards=True).discarded, rejoin(n3).discarded) == ({"s": 1}, {})
    with pytest.raises(NotConfirmed, match="is already assigned to cluster"):
        rejoin(n1, discards=True)
    cluster.initial_members.append("n4")
    new._engine.background.persistence.start_checkpoint()
    for name in ("n1", "n3"):
        await cluster.start(name)
        fetching = cluster.running[name]._engine.background.snapshots._catchup
        await new.members.add(name, cluster.addresses[name], "learner", timeout_s=60)
        assert await cluster.values(name) == [*shared, b"new"]
        assert 0 < fetching.fetched_bytes < 100_000


async def test_divergent_records_are_identified_within_a_compacted_batch(
    make_cluster: MakeCluster,
) -> None:
    """Importing a shared record again would overwrite the new cluster's later value for its key."""
    cluster, old = await with_copy(make_cluster, limits=Limits(compaction_period_s=0.05))

    async def append(*keys: int) -> None:
        for key in keys:
            made = Append("t", encode_records([Record(bytes(300), b"%d" % key)]), 1, 300)
            await (await cluster.leader()).writes.append(made, timeout_s=60)

    await cluster.start("n4")
    config = {"segment.bytes": 4000, "min.cleanable.dirty.ratio": "0.1"}
    await (await cluster.leader()).writes.create_stream("t", config, timeout_s=60)
    await append(0, 0, 1, 2)
    await cluster.values("n4", "t")
    await cluster.stop("n4")
    await append(*range(3, 15))
    await cluster.stop((await cluster.leader()).id)
    leader = await cluster.leader()
    await leader.writes.alter_stream("t", {"cleanup.policy": "compact"}, timeout_s=60)
    folder = cluster.folder_of(leader.id)
    await until(lambda: [*folder.glob("streams/*/*-1.log")], "a compacted segment")
    await take_over(cluster, old)
    await cluster.stop()

    done = await cute_here("log", "export", str(folder), "--stream", "t", "--unshared")
    assert [json.loads(line)["offset"] for line in done.stdout.splitlines()] == [*range(4, 16)]
    with pytest.raises(NotConfirmed, match="missing from the new cluster: 12 of t"):
        rejoin(str(folder))
    lost = folder.with_name("lost")
    assert (await cute_here("recover", "rejoin", str(folder), "--save", str(lost))).code == 0
    assert (lost / "t.jsonl").read_bytes() == done.stdout


async def test_a_fenced_node_is_added_only_once_it_has_rejoined(make_cluster: MakeCluster) -> None:
    cluster, old = await with_copy(make_cluster, b"a")
    new = await take_over(cluster, old)
    await until(lambda: "n3" in new.status.cluster().other_clusters, "n3 to call")
    for role in ("learner", "voter"):
        with pytest.raises(MembershipConflict, match=f"cluster, {old}.*cute recover rejoin"):
            await new.members.add("n3", cluster.addresses["n3"], role, timeout_s=0.2)
    await cluster.stop("n3")
    rejoin(str(cluster.folder_of("n3")), discards=True)
    cluster.initial_members.append("n4")
    await cluster.start("n3")
    await new.members.add("n3", cluster.addresses["n3"], "voter", timeout_s=60)


async def test_a_fenced_node_can_become_a_cluster_of_its_own(make_cluster: MakeCluster) -> None:
    cluster, old = await with_copy(make_cluster, b"a")
    await cluster.values("n1")
    new = await take_over(cluster, old)
    await cluster.stop("n1")
    force(str(cluster.folder_of("n1")), "n1", {"n1": cluster.addresses["n1"]}, old)
    await cluster.start("n1")
    assert await cluster.values("n1") == [b"a"]
    assert new.status.is_leader


async def test_rejoin_reports_stream_names_that_export_accepts(make_cluster: MakeCluster) -> None:
    cluster, old = await with_copy(make_cluster)
    writes = (await cluster.leader()).writes
    await writes.create_stream("clicks", {}, partitions=3, timeout_s=60)
    for name in ("clicks", "clicks@2"):
        await writes.append(append_of(b"x", stream=name), timeout_s=60)
    name = (await cluster.leader()).id
    await take_over(cluster, old)
    await cluster.stop(name)
    with pytest.raises(NotConfirmed, match=r"cluster: 2 of clicks \(3 partitions\)\. Save"):
        rejoin(str(cluster.folder_of(name)))


async def test_force_refuses_while_a_majority_of_the_voters_has_a_leader(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster, old = await with_copy(make_cluster, b"a")
    folder, (host, port) = cluster.folder_of("n4"), cluster.addresses["n4"]

    async def forced(path: Path, *flags: str, address: str = f"{host}:{port}") -> Finished:
        members = ("--id", "n4", "--cluster", f"n4={address}")
        return await cute_here("recover", "force", str(path), *members, "--confirm", old, *flags)

    before = contents(folder)
    refused = await forced(folder)
    assert (refused.code, "voters n1, n2, n3 have a leader" in refused.stderr) == (1, True)
    assert (await forced(folder, address=f"localhost:{port}")).code == 1
    assert contents(folder) == before
    copy = shutil.copytree(folder, tmp_path / "elsewhere")
    warned = await forced(copy, address=f"{host}:{free_ports(1)[0]}")
    assert (warned.code, "Both clusters will accept appends" in warned.stderr) == (0, True)
    for flag in ("--rehearsal", "--even-if-running"):
        assert (await forced(shutil.copytree(folder, tmp_path / flag), flag)).code == 0
    await cluster.stop("n1")
    await cluster.append(b"b")
    assert "voters n2, n3 have a leader" in (await forced(folder)).stderr

    # Two voters run, but one of them has lost its disk.
    await cluster.stop("n2")
    shutil.rmtree(cluster.folder_of("n2"))
    await cluster.stop("n3")
    await cluster.start("n2", "n3")
    done = await forced(folder)
    assert (done.code, "still running: n2, n3" in done.stderr) == (0, True)


async def test_rejoin_saves_unshared_records_and_replaces_no_other_file(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster, old = await with_copy(make_cluster, b"shared")
    leader = await cluster.leader()
    await leader.writes.create_stream("clicks", {}, partitions=3, timeout_s=60)
    for name in ("s", "clicks", "clicks@2"):
        await leader.writes.append(append_of(name.encode(), stream=name), timeout_s=60)
    await take_over(cluster, old)
    await cluster.stop()
    folder, target = str(cluster.folder_of(leader.id)), tmp_path / "lost"
    target.mkdir()
    (target / "s.jsonl").write_text("of another node\n")
    refused = await cute_here("recover", "rejoin", folder, "--save", str(target))
    assert (refused.code, "s.jsonl has other records" in refused.stderr) == (1, True)
    assert (target / "s.jsonl").read_text() == "of another node\n"
    assert read_fence(folder).old_cluster_id == old

    (target / "s.jsonl").unlink()
    done = await cute_here("recover", "rejoin", folder, "--save", str(target))
    assert done.code == 0, done.stderr
    saved = {
        file.name: [
            (record.get("stream"), record["offset"], record["value"])
            for record in map(json.loads, file.read_text().splitlines())
        ]
        for file in target.iterdir()
    }
    assert saved == {
        "s.jsonl": [(None, 1, "s")],
        "clicks.jsonl": [("clicks", 0, "clicks"), ("clicks@2", 0, "clicks@2")],
    }
    with pytest.raises(NotConfirmed, match="is already assigned to cluster"):
        read_fence(folder)


async def test_rejoin_saves_records_of_trimmed_and_recreated_streams(
    make_cluster: MakeCluster,
) -> None:
    cluster, old = await with_copy(make_cluster, b"shared")
    leader = await cluster.leader()
    for value in (b"trimmed", b"kept"):
        await cluster.append(value)
    await leader.writes.trim("s", 2, timeout_s=60)
    for value in (b"deleted", b"recreated"):
        await leader.writes.create_stream("t", {}, timeout_s=60)
        await leader.writes.append(append_of(value, stream="t"), timeout_s=60)
        if value == b"deleted":
            await leader.writes.delete_stream("t", timeout_s=60)
    await take_over(cluster, old)
    await cluster.stop()
    folder = cluster.folder_of(leader.id)
    for inside in ("streams/lost", "wal", "."):
        refused = await cute_here("recover", "rejoin", str(folder), "--save", f"{folder}/{inside}")
        assert (refused.code, "is inside the data folder" in refused.stderr) == (2, True)
    target = folder.with_name("lost")
    done = await cute_here("recover", "rejoin", str(folder), "--save", str(target))
    assert done.code == 0, done.stderr
    saved = {file.name: json.loads(file.read_text())["value"] for file in target.iterdir()}
    assert saved == {"s.jsonl": "kept", "t.jsonl": "recreated"}
