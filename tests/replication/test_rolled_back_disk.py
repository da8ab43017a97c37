"""A disk that has gone back is noticed, keeps its data, and votes only after it has caught up."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.health import rollbacks
from cute_logger.replication.engine.recovery.fenced_folder import rejoin
from cute_logger.replication.engine.recovery.forced_recovery import force
from cute_logger.replication.raft.fatal import CommitConflict
from cute_logger.replication.raft.messages import CommitMark
from cute_logger.replication.replica import Replica
from cute_logger.replication.streams.inspection.verification import Verification
from cute_logger.storage.folder.data_folder import COMMITS_NAME, LOG_END_NAME
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from support.command import cute_here
from support.replicas import DEADLINE_S, Cluster, MakeCluster
from support.rollbacks import (
    cut_last_write,
    delete_newest_file,
    disk_id_of,
    flip_last_write,
    marked_end,
    stored_marks,
)
from support.waiting import until

pytestmark = pytest.mark.slow

LIMITS = Limits(wal_segment_bytes=32 << 10, checkpoint_s=3600.0)
FILLER = [b"%d" % number * 20_000 for number in range(3)]
"""Values that take several files of the log."""


async def roles(cluster: Cluster) -> tuple[str, str, str]:
    """Return the leader and its two followers."""
    leader = await cluster.leader()
    first, second = sorted(cluster.running.keys() - {leader.id})
    return leader.id, first, second


async def take_snapshot(cluster: Cluster, name: str) -> Callable[[], None]:
    """Restart the node around a copy of its folder; return a function that puts the copy back."""
    folder, copy = cluster.folder_of(name), cluster.folder_of(f"{name}.snapshot")
    await cluster.stop(name)
    shutil.copytree(folder, copy)
    await cluster.start(name)
    await cluster.leader()

    def put_back() -> None:
        shutil.rmtree(folder)
        copy.rename(folder)

    return put_back


async def until_marked(cluster: Cluster, witness: str, name: str, index: int) -> None:
    """Wait until `witness` has stored that the disk of `name` has the committed entry `index`."""
    disk_id = disk_id_of(cluster.folder_of(name))

    def is_marked() -> bool:
        marks = stored_marks(cluster.folder_of(witness))
        mark = marks.own if witness == name else marks.mark_of(disk_id)
        return mark.raft_index >= index

    await until(is_marked, f"the mark of {name} at {witness}")


def reasons(node: Replica, part: str) -> list[str]:
    """Return the node's `findings` or `notes` about rollbacks."""
    found = getattr(node.status.assess(node.status.cluster()), part)
    return [each.reason for each in found if each.code == "rolled_back"]


async def check_waits_and_rejoins(
    cluster: Cluster, intact: str, struck: str, lagging: str, evidence: str
) -> None:
    """Start the two nodes that lack the last record, and then the one that has it."""
    await cluster.start(struck, lagging)
    witness = cluster.running[lagging]
    (reason,) = await until(lambda: reasons(witness, "findings"), "the finding")
    assert re.search(f"the disk of {struck} was rolled back: {evidence}", reason)
    assert "has another disk" in witness.status.waits_for()[struck]
    assert cluster.running[struck].status.last_index > len(FILLER)
    assert not cluster.running[struck]._engine.core.members.is_voter

    await cluster.start(intact)
    await until(lambda: reasons(witness, "notes"), "the note")
    assert not reasons(witness, "findings")
    assert await cluster.values(struck) == [*FILLER, b"last"]
    await cluster.stop(intact)
    await cluster.append(b"with its vote")
    await cluster.stop(lagging)
    survivor = cluster.running[struck].status
    awaited = await until(lambda: survivor.leader_id is None and survivor.waits_for(), "no leader")
    assert "rolled back" not in str(awaited)


async def filled(make_cluster: MakeCluster, count: int = 3) -> Cluster:
    cluster = await make_cluster(count, limits=LIMITS)
    for value in FILLER:
        receipt = await cluster.append(value)
        for name in cluster.running:  # one flush of several values would put them into one file
            await until_marked(cluster, name, name, receipt.index)
    return cluster


async def test_snapshot_is_noticed_by_a_peer_that_lags(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await make_cluster(limits=LIMITS)
    await cluster.append(*FILLER[:2])
    _, restored, _ = await roles(cluster)
    await cluster.values(restored)
    put_back = await take_snapshot(cluster, restored)
    lagging, intact = sorted(cluster.running.keys() - {restored})
    receipt = await cluster.append(FILLER[2])
    await until_marked(cluster, lagging, restored, receipt.index)
    await cluster.crash(lagging)
    await cluster.append(b"last")
    await cluster.crash(intact)
    await cluster.crash(restored)
    put_back()
    await check_waits_and_rejoins(cluster, intact, restored, lagging, f"{lagging} reports that")
    assert caplog.text.count(rollbacks.ROLLED_BACK) == 1


@pytest.mark.parametrize("damage", [delete_newest_file, flip_last_write])
async def test_short_log_is_noticed_by_its_own_node(
    make_cluster: MakeCluster, damage: Callable[[Path], None]
) -> None:
    cluster = await filled(make_cluster)
    intact, damaged, lagging = await roles(cluster)
    await cluster.crash(lagging)
    await cluster.append(b"last")
    await cluster.crash(intact)
    await cluster.crash(damaged)
    damage(cluster.folder_of(damaged))
    await check_waits_and_rejoins(cluster, intact, damaged, lagging, r"wal/\d+\.wal")


async def test_sound_majority_elects_a_leader_after_kills(make_cluster: MakeCluster) -> None:
    cluster = await filled(make_cluster)
    names = await roles(cluster)
    before = [disk_id_of(cluster.folder_of(name)) for name in names]
    receipt = await cluster.append(b"last")
    await until_marked(cluster, names[1], names[2], receipt.index)
    for name in names:
        await cluster.crash(name)
    await cluster.start(*names[1:])
    assert await cluster.values(names[1]) == [*FILLER, b"last"]
    assert [disk_id_of(cluster.folder_of(name)) for name in names] == before


@pytest.mark.parametrize("absence", ["stopped", "cut off", "killed"])
async def test_node_with_the_only_copy_exits_and_keeps_it(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, absence: str
) -> None:
    """The other two cannot know of the rollback, and elect a leader."""
    cluster = await make_cluster(limits=LIMITS)
    intact, restored, down = await roles(cluster)
    await cluster.stop(down)
    put_back = await take_snapshot(cluster, restored)
    for _ in range(10):
        receipt = await cluster.append(b"acknowledged")
    await until_marked(cluster, intact, intact, receipt.index)
    await cluster.stop(restored)
    put_back()

    with monkeypatch.context() as patch:
        if absence == "cut off":
            core = cluster.running[intact]._engine.core
            patch.setattr(core, "receive", lambda peer, message: None)
            patch.setattr(core.gate, "post", lambda peer, message: True)
            patch.setattr(core.members.marks, "refusal_of", lambda hello: None)
        else:
            await (cluster.stop if absence == "stopped" else cluster.crash)(intact)
        await cluster.start(restored, down)
        await until(lambda: cluster.running[down].status.ready, "a leader without the records")
    if absence != "cut off":
        await cluster.start(intact)

    async def check_exit() -> None:
        node = cluster.running[intact]
        await until(node.failed.done, "the exit")
        assert isinstance(node.failed.result(), CommitConflict)
        await cluster.crash(intact)
        exported = await cute_here("log", "export", str(cluster.folder_of(intact)), "--stream", "s")
        assert exported.stdout.count(b"acknowledged") == 10

    await check_exit()
    await cluster.start(intact)  # as a service manager does
    await check_exit()


async def test_only_node_starts_after_the_command_that_its_refusal_prints(
    make_cluster: MakeCluster,
) -> None:
    cluster = await filled(make_cluster, 1)
    await cluster.crash("n1")
    folder = cluster.folder_of("n1")
    delete_newest_file(folder)
    with StoppedFolder.open(str(folder)) as stopped:
        (damage,) = (each for each in Verification(stopped).run() if each.is_damage)
    assert "the log has lost its end" in damage.reason
    for _ in range(2):
        with pytest.raises(rollbacks.SoleCopyRolledBack, match=r"\.wal is missing") as refused:
            await cluster.start()
    (command,) = re.findall(r"`cute (.*)`", str(refused.value))
    assert (await cute_here(*command.split())).code == 0
    await cluster.start()
    assert await cluster.values("n1") == FILLER[:2]
    await until(lambda: reasons(cluster.running["n1"], "notes"), "the note")


async def test_recovery_from_a_short_log_fences_the_old_nodes(make_cluster: MakeCluster) -> None:
    """They know the folder by its former disk id. One of them has a short log too."""
    cluster = await filled(make_cluster)
    old = cluster.running["n1"].status.cluster_id
    await cluster.stop()
    cut_last_write(cluster.folder_of("n1"))
    force(str(cluster.folder_of("n1")), "n1", cluster.addresses, old)
    await cluster.start("n1", "n2")
    await until(lambda: cluster.running["n2"].status.fenced_by, "the fence")
    await cluster.stop("n2")
    cut_last_write(cluster.folder_of("n2"))
    rejoin(str(cluster.folder_of("n2")), discards=True)
    await cluster.start("n2")
    assert await cluster.values("n2") == await cluster.values("n1")
    assert cluster.running["n2"]._engine.recovered.folder.rollback is None


async def test_empty_node_accuses_no_cluster_that_was_recovered_from_a_snapshot(
    make_cluster: MakeCluster,
) -> None:
    """The new cluster's history begins with the snapshot, whatever its disk had in the old one."""
    cluster = await filled(make_cluster)
    old, folder = cluster.running["n1"].status.cluster_id, cluster.folder_of("n1")
    put_back = await take_snapshot(cluster, "n1")
    for _ in range(3):
        receipt = await cluster.append(b"lost")
    await until_marked(cluster, "n1", "n1", receipt.index)
    for name in list(cluster.running):
        await cluster.crash(name)
    shutil.rmtree(cluster.folder_of("n2"))
    await cluster.start("n1", "n2")
    reports = cluster.running["n2"]._engine.background.reports
    await until(lambda: reports.silence_s("n1") is not None, "a report")
    await cluster.crash("n1")
    put_back()
    disk_id = disk_id_of(folder)
    force(str(folder), "n1", cluster.addresses, old)
    await cluster.start("n1")
    joining = cluster.running["n2"]
    await until(lambda: joining.status.ready or disk_id_of(folder) != disk_id, "n2 to join")
    assert disk_id_of(folder) == disk_id
    assert await cluster.values("n2") == FILLER


async def test_node_stops_although_it_learns_of_its_rollback_meanwhile(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster(limits=LIMITS)
    leader, name, _ = await roles(cluster)
    engine, disk_id = cluster.running[name]._engine, disk_id_of(cluster.folder_of(name))
    save_before_exit = engine.background.save_before_exit

    def refuse_during_checkpoint(then: Callable[[], None]) -> None:
        save_before_exit(then)
        engine.on_mark_lost(leader, CommitMark(disk_id, "an earlier run", 100, 1))

    monkeypatch.setattr(engine.background, "save_before_exit", refuse_during_checkpoint)
    await asyncio.wait_for(cluster.stop(name), DEADLINE_S)
    assert disk_id_of(cluster.folder_of(name)) != disk_id


async def test_deleted_marks_are_written_again(make_cluster: MakeCluster) -> None:
    cluster = await filled(make_cluster, 1)
    folder = cluster.folder_of("n1")
    await until_marked(cluster, "n1", "n1", 1)
    for name in (LOG_END_NAME, COMMITS_NAME):
        (folder / name).unlink()

    async def are_back() -> bool:
        await cluster.append(b"more")
        return marked_end(folder).position > 0 and stored_marks(folder).own.raft_index > 0

    await until(are_back, "the marks")
