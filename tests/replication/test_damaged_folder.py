"""A node with damaged files restarts as if it had none, and fetches everything again."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from glob import glob
from itertools import pairwise
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.runtime import runtime
from cute_logger.replication.streams.disk.damaged_data import end_repair_steps
from cute_logger.storage.errors import Damaged
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import DataFolder, set_aside
from support.replicas import Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow

VALUES = [b"%06d" % number * 40 for number in range(200)]
LIMITS = Limits(wal_segment_bytes=32 << 10, checkpoint_s=3600.0, wal_retain_bytes=0)


def flip(path: Path, position: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 0x10
    path.write_bytes(data)


def flip_log(folder: Path) -> None:
    flip(min((folder / "wal").iterdir()), 5_000)


def lose_log(folder: Path) -> None:
    shutil.rmtree(folder / "wal")


def flip_checkpoint(folder: Path) -> None:
    flip(folder / "checkpoint", 30)


def flip_mark(folder: Path) -> None:
    flip(folder / "node", 40)


async def grown(make_cluster: MakeCluster, *, with_checkpoint: bool) -> tuple[Cluster, str]:
    """Return a cluster with records, and one of its followers, which is stopped."""
    cluster = await make_cluster(3, limits=LIMITS)
    for first in range(0, len(VALUES), 10):
        await cluster.append(*VALUES[first : first + 10])
    leader = await cluster.leader()
    name = next(each for each in cluster.running if each != leader.id)
    node = cluster.running[name]
    await until(
        lambda: node.status.applied_index >= leader.status.applied_index, "the follower to have all"
    )
    if with_checkpoint:
        await cluster.stop(name)
    else:
        await cluster.crash(name)
    return cluster, name


@pytest.mark.parametrize("damage", [flip_log, lose_log, flip_checkpoint, flip_mark])
async def test_damaged_node_rejoins_as_new_and_fetches_everything(
    make_cluster: MakeCluster, damage: Callable[[Path], None]
) -> None:
    cluster, name = await grown(make_cluster, with_checkpoint=damage is not flip_log)
    leader = await cluster.leader()
    before = next(m for m in leader._engine.core.members.newest.members if m.id == name).disk_id
    damage(cluster.folder_of(name))
    await cluster.start(name)
    node = cluster.running[name]
    assert node.status.is_repairing
    assert (cluster.folder_of(name) / "wal.damaged").exists()

    assert await cluster.values(name) == VALUES
    await until(lambda: not node.status.is_repairing, "the repair to end")
    member = next(m for m in leader._engine.core.members.newest.members if m.id == name)
    assert member.is_voter
    assert member.disk_id != before
    assert not list(cluster.folder_of(name).glob("*.damaged"))
    await cluster.append(b"more")
    assert await cluster.values(name) == [*VALUES, b"more"]


async def test_damaged_streams_are_removed_in_steps(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cluster, name = await grown(make_cluster, with_checkpoint=True)
    folder = cluster.folder_of(name)
    set_aside(str(folder), name)
    stream = folder / "streams.damaged" / f"{99:010d}"
    stream.mkdir()
    segments = [stream / f"{number:020d}.log" for number in range(100)]
    foreign = tmp_path / "elsewhere" / "file"
    foreign.parent.mkdir()
    for path in [*segments, foreign]:
        path.touch()
    stream.with_name(f"{98:010d}").symlink_to(foreign.parent)
    counts = [len(segments)]
    take_step = runtime.take_step

    def count_and_take_step(steps):
        counts.append(len(glob(f"streams.*/{stream.name}/*", root_dir=folder)))
        return take_step(steps)

    monkeypatch.setattr(runtime, "take_step", count_and_take_step)
    await cluster.start(name)
    await until(lambda: not list(folder.glob("streams.*")), "the removal")
    assert max(more - fewer for fewer, more in pairwise(sorted([0, *counts]))) <= 32
    assert foreign.exists()


async def test_node_that_stops_during_that_removal_is_repaired_and_continues(
    make_cluster: MakeCluster,
) -> None:
    cluster, name = await grown(make_cluster, with_checkpoint=True)
    folder = cluster.folder_of(name)
    shutil.copytree(folder / "streams", folder / "streams.damaged")
    for number in range(100, 200):
        (folder / "streams.damaged" / f"{number:010d}").mkdir()
    (folder / "streams.obsolete" / "0000000001").mkdir(parents=True)  # of an earlier repair
    with DataFolder.open(str(folder), name) as opened:
        opened._update_mark(is_repairing=True)
        next(end_repair_steps(OS_FILES, opened))
        assert not opened.is_repairing
    assert [path.name for path in folder.glob("streams.*")] == ["streams.obsolete"]
    others = list(cluster.running)
    await cluster.stop()
    await cluster.start(name)  # without a leader: a catch-up may need that space
    await until(lambda: not list(folder.glob("streams.*")), "the removal")
    await cluster.start(*others)
    assert await cluster.values(name) == VALUES


async def test_damaged_single_node_refuses_to_start(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(1, limits=LIMITS)
    await cluster.append(*VALUES)
    await cluster.stop("n1")
    flip_checkpoint(cluster.folder_of("n1"))
    with pytest.raises(Damaged, match="checkpoint"):
        await cluster.start("n1")
    assert not list(cluster.folder_of("n1").glob("*.damaged"))


async def test_nodes_that_lost_their_logs_do_not_outvote_the_intact_one(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(3, limits=LIMITS)
    await cluster.append(*VALUES[:100])
    await cluster.stop()  # with checkpoints
    await cluster.start()
    await cluster.append(*VALUES[100:])
    for name in cluster.addresses:
        await cluster.crash(name)
    for name in ("n2", "n3"):
        lose_log(cluster.folder_of(name))
    await cluster.start("n2")
    await cluster.start("n3")
    with pytest.raises(AssertionError, match="a leader"):
        await until(
            lambda: any(n.status.leader_id for n in cluster.running.values()), "a leader", 1.5
        )


async def test_nodes_all_damaged_at_once_wait_and_keep_their_data(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(3, limits=LIMITS)
    await cluster.append(*VALUES)
    await cluster.stop()
    for name in cluster.addresses:
        flip_checkpoint(cluster.folder_of(name))
    await cluster.start()
    with pytest.raises(AssertionError, match="a leader"):
        await until(
            lambda: any(n.status.leader_id for n in cluster.running.values()), "a leader", 1.5
        )
    for name in cluster.addresses:
        assert (cluster.folder_of(name) / "checkpoint.damaged").exists()
        assert (cluster.folder_of(name) / "streams.damaged").exists()


async def test_idle_log_marks_its_end_as_durable(make_cluster: MakeCluster) -> None:
    """Otherwise a damaged last entry would be mistaken for a torn write."""
    cluster = await make_cluster(3, limits=LIMITS)
    await cluster.append(*VALUES[:50])
    leader = await cluster.leader()
    name = next(each for each in cluster.running if each != leader.id)
    engine, wal = cluster.running[name]._engine, cluster.running[name]._engine.recovered.wal
    await until(
        lambda: engine._log_writer._marked_lsn == wal.lsn == wal.durable_lsn, "the log to rest"
    )
    await cluster.crash(name)
    log = max((cluster.folder_of(name) / "wal").iterdir())
    flip(log, log.read_bytes().rindex(VALUES[49]))
    await cluster.start(name)
    assert cluster.running[name].status.is_repairing
    assert await cluster.values(name) == VALUES[:50]


async def test_lost_entries_are_sent_again(make_cluster: MakeCluster) -> None:
    """A garbled end may look like a torn write: its entry is gone, though it was acknowledged."""
    cluster, name = await grown(make_cluster, with_checkpoint=False)
    log = max((cluster.folder_of(name) / "wal").iterdir())
    data = log.read_bytes()
    log.write_bytes(data[: data.rindex(VALUES[-1])])
    await cluster.start(name)
    assert not cluster.running[name].status.is_repairing
    assert await cluster.values(name) == VALUES
    await cluster.append(b"more")
    assert await cluster.values(name) == [*VALUES, b"more"]


async def test_damaged_old_log_is_bypassed_with_a_snapshot(make_cluster: MakeCluster) -> None:
    """The leader's log is damaged where a lagging follower resumes,
    so the follower gets a snapshot."""
    cluster = await make_cluster(3, limits=Limits(wal_segment_bytes=32 << 10, wal_cache_bytes=1))
    await cluster.append(VALUES[0])
    leader = await cluster.leader()
    name = next(each for each in cluster.running if each != leader.id)
    await cluster.crash(name)
    for value in VALUES[1:]:
        await cluster.append(value)
    for log in sorted((cluster.folder_of(leader.id) / "wal").iterdir())[:-1]:
        for position in range(1000, log.stat().st_size, 4000):
            flip(log, position)
    await cluster.start(name)
    assert await cluster.values(name) == VALUES
    assert not leader.failed.done()


async def test_a_leader_whose_checkpoint_is_damaged_makes_another(
    make_cluster: MakeCluster,
) -> None:
    limits = Limits(wal_segment_bytes=32 << 10, wal_retain_bytes=0, checkpoint_bytes=64 << 10)
    cluster = await make_cluster(3, limits=limits)
    await cluster.append(VALUES[0])
    leader = await cluster.leader()
    name = next(each for each in cluster.running if each != leader.id)
    await cluster.crash(name)
    for value in VALUES[1:]:
        await cluster.append(value)
    wal = leader._engine.recovered.wal
    await until(lambda: wal.first_index > 20, "the log's beginning to be given up")
    flip_checkpoint(cluster.folder_of(leader.id))
    await cluster.start(name)
    assert await cluster.values(name) == VALUES
    assert not leader.failed.done()
