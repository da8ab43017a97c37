"""Corrupted bytes on one node are repaired from the others while all nodes keep serving."""

from __future__ import annotations

import asyncio
import dataclasses
import random
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.errors import Unreadable
from cute_logger.replication.replica import Replica
from cute_logger.replication.streams.disk import stream_files
from cute_logger.replication.streams.repair import repairs as repair
from cute_logger.replication.streams.repair import scrub
from cute_logger.replication.transport.fetcher import RESPONSE_S
from cute_logger.storage.batches.batch import parse_batch
from cute_logger.storage.log.verify import VerifyCursor
from cute_logger.storage.segments.names import SegmentName
from support.replicas import Cluster, MakeCluster, append_of, kafka_append_of
from support.waiting import until

pytestmark = pytest.mark.slow

ON_READ = Limits(cache_bytes=1 << 10, scrub_bytes_per_s=0)
"""Limits with which reads go to the disk, and background scrubbing is off."""
SCRUBBED = dataclasses.replace(ON_READ, scrub_bytes_per_s=64 << 20, scrub_pause_s=0.05)
VALUES = [b"%04d" % number * 100 for number in range(300)]


@pytest.fixture(autouse=True)
def soon_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair, "AGAIN_S_MAX", 0.2)
    monkeypatch.setattr(repair, "AGAIN_S", 0.1)


async def filled(make_cluster: MakeCluster, limits: Limits) -> Cluster:
    """Return a cluster whose stream has about ten segments on every node,
    half in Kafka's format."""
    cluster = await make_cluster(limits=limits)
    leader = await cluster.leader()
    await leader.writes.alter_stream("s", {"segment.bytes": 15_000}, timeout_s=60)
    for start in range(0, len(VALUES), 50):
        appends = [append_of(value) for value in VALUES[start : start + 25]]
        appends += [await kafka_append_of(leader, v) for v in VALUES[start + 25 : start + 50]]
        await asyncio.gather(*(leader.writes.append(each, timeout_s=20) for each in appends))
    await all_written(cluster)
    return cluster


async def all_written(cluster: Cluster) -> None:
    """Wait until every node has everything in its files."""
    end = (await cluster.leader()).reads.stream("s").high_watermark
    for name, node in cluster.running.items():
        await until(
            lambda node=node: (
                node.reads.stream("s").high_watermark == end
                and not node._engine.machine.backlog.unwritten_bytes
            ),
            f"{name} to have written everything",
        )


def stores(cluster: Cluster, name: str) -> list[Path]:
    return sorted((cluster.folder_of(name) / "streams").rglob("*.log"))


def contents(cluster: Cluster, name: str) -> list[bytes]:
    return [path.read_bytes() for path in stores(cluster, name)]


def flip(path: Path, position: int) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes([byte ^ 1 << random.randrange(8)]))


def follower(cluster: Cluster, leader: Replica) -> str:
    return next(name for name in cluster.running if name != leader.id)


async def repaired(cluster: Cluster, right: Sequence[bytes]) -> None:
    """Wait until all files have their original contents again."""

    def is_right() -> bool:
        no_damage = all(
            not node.status.vitals().damaged_places for node in cluster.running.values()
        )
        return no_damage and all(contents(cluster, name) == right for name in cluster.running)

    await until(is_right, "all files to be right")


@pytest.mark.parametrize("who", ["leader", "follower"])
async def test_reader_gets_correct_bytes_from_corrupt_files(
    make_cluster: MakeCluster, who: str
) -> None:
    """Two adjacent ranges are damaged in one sealed segment, and one in the active segment."""
    cluster = await filled(make_cluster, ON_READ)
    leader = await cluster.leader()
    name = leader.id if who == "leader" else follower(cluster, leader)
    right = contents(cluster, name)
    assert len(right) > 5
    first = parse_batch(right[2])
    for number, position in ((2, 50), (2, first.size + 100), (2, 9_000), (-1, 700)):
        flip(stores(cluster, name)[number], position)

    assert await cluster.values(name) == VALUES
    await repaired(cluster, right)
    assert leader is await cluster.leader()
    assert cluster.running[name].status.vitals().measures.repaired_bytes >= 4 * first.size


async def test_nodes_with_different_damage_repair_each_other(
    make_cluster: MakeCluster,
) -> None:
    cluster = await filled(make_cluster, ON_READ)
    right = contents(cluster, "n1")
    for number, name in enumerate(cluster.running):
        for segment in range(0, len(right), 2):
            flip(stores(cluster, name)[segment], 1000 + 1500 * number)
    for name in cluster.running:
        assert await cluster.values(name) == VALUES
    await repaired(cluster, right)


async def test_scrub_finds_damage_in_unread_data(make_cluster: MakeCluster) -> None:
    cluster = await filled(make_cluster, SCRUBBED)
    right = contents(cluster, "n1")
    for number, name in enumerate(cluster.running):
        for segment in range(len(right)):
            flip(stores(cluster, name)[segment], 2000 * number + random.randrange(1000))
    await repaired(cluster, right)
    assert all(node.status.vitals().measures.scrubbed_bytes for node in cluster.running.values())


async def test_range_damaged_on_all_replicas_is_refused_until_a_copy_returns(
    make_cluster: MakeCluster,
) -> None:
    cluster = await filled(make_cluster, ON_READ)
    right = contents(cluster, "n1")
    lost = parse_batch(right[3])
    for name in cluster.running:
        flip(stores(cluster, name)[3], 60)
    for node in cluster.running.values():
        async with asyncio.timeout(3 * RESPONSE_S):
            with pytest.raises(Unreadable) as refused:
                await node.reads.read("s", lost.base_offset, bytes_max=1)
        assert refused.value.facts["offset"] == lost.base_offset
        assert refused.value.detail.count("(damaged)") == 2
        an_index_interval_on = lost.next_offset + 10
        assert (await node.reads.read("s", an_index_interval_on, bytes_max=1)).batches
        assert (await node.reads.read("s", lost.base_offset - 1, bytes_max=1)).batches
        (place,) = node.status.damaged_ranges(10)
        assert (place.stream, place.segment, place.position) == ("s", lost.base_offset, 0)
        assert place.offset == lost.base_offset
        assert set(place.copies.values()) == {repair.DAMAGED}

    stores(cluster, "n2")[3].write_bytes(right[3])
    await repaired(cluster, right)
    assert await cluster.values("n1") == VALUES


async def test_trimmed_damage_needs_no_repair(make_cluster: MakeCluster) -> None:
    cluster = await filled(make_cluster, SCRUBBED)
    for name in cluster.running:
        flip(stores(cluster, name)[0], 60)
    nodes = list(cluster.running.values())
    await until(
        lambda: all(node.status.vitals().damaged_places for node in nodes), "damage to be found"
    )
    leader = await cluster.leader()
    await leader.writes.trim("s", leader.reads.stream("s").high_watermark - 20, timeout_s=60)
    await until(
        lambda: not any(node.status.vitals().damaged_places for node in nodes), "it to be gone"
    )


def rot_the_end(folder: Path) -> None:
    path = max(folder.rglob("*.log"))
    flip(path, path.stat().st_size - 5)


def lose_the_end(folder: Path) -> None:
    path = max(folder.rglob("*.log"))
    with path.open("r+b") as file:
        file.truncate(path.stat().st_size // 2)


def lose_a_file(folder: Path) -> None:
    sorted(folder.rglob("*.log"))[3].unlink()


def lose_an_index(folder: Path) -> None:
    rot_the_end(folder)
    for path in folder.rglob("*.index"):
        path.write_bytes(path.read_bytes()[:-8] + random.randbytes(8))


@pytest.mark.parametrize("damage", [rot_the_end, lose_the_end, lose_a_file, lose_an_index])
async def test_a_node_that_finds_damage_at_its_start_starts_and_is_repaired(
    make_cluster: MakeCluster, damage: Callable[[Path], None]
) -> None:
    cluster = await filled(make_cluster, SCRUBBED)
    name = follower(cluster, await cluster.leader())
    right = contents(cluster, name)
    await cluster.stop(name)
    damage(cluster.folder_of(name) / "streams")
    await cluster.start(name)
    await cluster.append(b"later")
    assert await cluster.values(name) == [*VALUES, b"later"]
    await all_written(cluster)
    leader = await cluster.leader()
    right = contents(cluster, leader.id)
    await repaired(cluster, right)


async def test_snapshot_is_not_taken_from_corrupt_bytes(make_cluster: MakeCluster) -> None:
    """The leader's own bytes are repaired first, from the third node."""
    limits = dataclasses.replace(
        ON_READ,
        wal_segment_bytes=16 << 10,
        wal_cache_bytes=8 << 10,
        wal_retain_bytes=8 << 10,
        checkpoint_bytes=16 << 10,
    )
    cluster = await make_cluster(limits=limits)
    leader = await cluster.leader()
    await leader.writes.alter_stream("s", {"segment.bytes": 15_000}, timeout_s=60)
    away = follower(cluster, leader)
    known = cluster.running[away].status.applied_index
    await cluster.stop(away)
    for start in range(0, len(VALUES), 50):
        values = VALUES[start : start + 50]
        await asyncio.gather(*(leader.writes.append(append_of(v), timeout_s=20) for v in values))
    await until(
        lambda: leader._engine.recovered.wal.first_index > known + 1, "the log to be given up"
    )
    await all_written(cluster)
    right = contents(cluster, leader.id)
    flip(stores(cluster, leader.id)[1], 5_000)

    await cluster.start(away)
    assert await cluster.values(away) == VALUES
    await all_written(cluster)
    assert contents(cluster, away) == contents(cluster, leader.id) == right


async def test_single_node_reports_immediately_that_it_cannot_repair(
    make_cluster: MakeCluster,
) -> None:
    cluster = await make_cluster(count=1, limits=ON_READ)
    await cluster.append(b"rotten")
    for _ in range(10):
        await cluster.append(b"x" * 200)
    await all_written(cluster)
    flip(stores(cluster, "n1")[0], 60)
    node = cluster.running["n1"]
    async with asyncio.timeout(RESPONSE_S):
        with pytest.raises(Unreadable, match="other replicas: none"):
            await node.reads.read("s", 0, bytes_max=1)


async def test_no_scrub_runs_where_it_is_switched_off(make_cluster: MakeCluster) -> None:
    cluster = await filled(make_cluster, dataclasses.replace(ON_READ, scrub_pause_s=0.0))
    assert [node.status.vitals().measures.scrubbed_bytes for node in cluster.running.values()] == [
        0
    ] * 3


async def test_scrub_gets_past_a_stream_that_grows_faster_than_it_reads(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = dataclasses.replace(ON_READ, scrub_pause_s=0.05)
    cluster = await filled(make_cluster, limits)
    leader = await cluster.leader()
    await leader.writes.create_stream("busy", {}, timeout_s=60)  # the newest is scrubbed first
    await leader.writes.append(append_of(b"x", stream="busy"), timeout_s=60)
    await all_written(cluster)
    files, busy_id = leader._engine.recovered.stream_files, leader.reads.find("busy").id
    verify = files.verify

    def endless(stream_id: int, at: VerifyCursor, bytes_max: int) -> object:
        if stream_id == busy_id:
            return VerifyCursor(at.offset + 1), bytes_max
        return verify(stream_id, at, bytes_max)

    monkeypatch.setattr(files, "verify", endless)
    flip(stores(cluster, leader.id)[0], 200)
    leader._engine._limits.scrub_bytes_per_s = 64 << 20
    await until(lambda: leader.status.vitals().measures.repaired_bytes > 0, "the repair")


async def test_the_scrub_keeps_its_pace(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "PIECE_BYTES", 4 << 10)
    pace = 100_000
    limits = dataclasses.replace(SCRUBBED, scrub_bytes_per_s=pace)
    cluster = await filled(make_cluster, limits)
    node = cluster.running["n1"]
    loop = asyncio.get_running_loop()
    began, seen = loop.time(), node.status.vitals().measures.scrubbed_bytes
    await until(
        lambda: node.status.vitals().measures.scrubbed_bytes > seen + 20_000, "a few pieces"
    )
    # A piece of 4 KiB counts as 16: what a small piece costs is not its bytes.
    assert loop.time() - began > 0.5 * 20_000 * 4 / pace


async def restarted_follower(cluster: Cluster) -> Replica:
    """Return a follower that has none of its sealed segments open."""
    name = follower(cluster, await cluster.leader())
    await cluster.stop(name)
    await cluster.start(name)
    await until(lambda: cluster.running[name].status.ready, "the follower to be ready")
    return cluster.running[name]


async def test_every_reader_has_a_deleted_segment_repaired(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repair, "PIECE_BYTES", 4000)
    cluster = await filled(make_cluster, ON_READ)
    node = await restarted_follower(cluster)
    right, paths = contents(cluster, node.id), stores(cluster, node.id)
    stream_id = int(paths[0].parent.name)
    for _ in ("closed", "open"):
        paths[0].unlink()
        assert await node.backups.segment(stream_id, SegmentName(0), 0, 1 << 20) == right[0]
    paths[2].unlink()
    middle = int(paths[2].stem) + 20
    assert (await node.reads.record_at("s", middle)).value == VALUES[middle]
    for path in paths[4].parent.glob(f"{paths[4].stem}.*"):
        path.unlink()
    assert await node.reads.find_timestamp("s", 1 << 50) == len(VALUES)
    await repaired(cluster, right)


async def test_scrub_restores_a_deleted_stream_folder(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(scrub.Scrub, "poll", lambda self, now: None)
        cluster = await filled(make_cluster, SCRUBBED)
        node = await restarted_follower(cluster)
        right = contents(cluster, node.id)
        shutil.rmtree(stores(cluster, node.id)[0].parent)
    await until(lambda: contents(cluster, node.id)[: len(right) - 1] == right[:-1], "the repair")
    assert not node.failed.done()


async def test_append_to_a_deleted_segment_without_a_descriptor_has_it_repaired(
    make_cluster: MakeCluster,
) -> None:
    cluster = await filled(make_cluster, ON_READ)
    node = await restarted_follower(cluster)
    pool = node._engine.recovered.stream_files._files
    await node.reads.run(lambda: [pool.release(store) for store in pool.open_stores()])
    stores(cluster, node.id)[-1].unlink()
    await cluster.append(b"x")
    await all_written(cluster)
    await repaired(cluster, contents(cluster, follower(cluster, node)))


@pytest.mark.parametrize("change", ["roll", "trim", "compaction"])
async def test_node_survives_a_change_to_a_stream_whose_folder_was_deleted(
    make_cluster: MakeCluster, change: str
) -> None:
    cluster = await filled(make_cluster, dataclasses.replace(ON_READ, compaction_period_s=0.05))
    node = await restarted_follower(cluster)
    leader = await cluster.leader()
    pool = node._engine.recovered.stream_files._files
    await node.reads.run(lambda: [pool.release(store) for store in pool.open_stores()])
    folder = stores(cluster, node.id)[0].parent
    shutil.rmtree(folder)
    start = 200 if change == "trim" else 0
    if change == "roll":
        await cluster.append(b"x" * 15_000)
    elif change == "trim":
        await leader.writes.trim("s", start, timeout_s=60)
    else:
        settings = {"cleanup.policy": "compact", "segment.bytes": 1 << 20}
        await leader.writes.alter_stream("s", settings, timeout_s=60)
        await until(lambda: node.failed.done() or any(folder.glob("*-1.log")), "the compaction")
    assert not node.failed.done()
    await node.reads.wait_applied(leader.status.applied_index, timeout_s=60)
    await node._checkpoint()
    assert not node.failed.done()
    assert (await node.reads.record_at("s", start)).value == VALUES[start]


@pytest.mark.parametrize(
    ("setting", "value"), [("PENDING_MAX", 2), ("AGAIN_S", 0)], ids=["full table", "always due"]
)
async def test_unrepairable_damage_does_not_keep_other_damage_from_repair(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, setting: str, value: int
) -> None:
    monkeypatch.setattr(repair, setting, value)
    cluster = await filled(make_cluster, ON_READ)
    node, paths = cluster.running["n1"], stores(cluster, "n1")
    for number in (0, 1):
        for name in cluster.running:
            flip(stores(cluster, name)[number], 200)
        with pytest.raises(Unreadable):
            await node.reads.record_at("s", int(paths[number].stem))
    flip(paths[2], 200)
    offset = int(paths[2].stem)
    assert (await node.reads.record_at("s", offset)).value == VALUES[offset]


@pytest.mark.parametrize("limits", [SCRUBBED, ON_READ], ids=["scrub", "search"])
async def test_missing_time_indexes_are_built(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, limits: Limits
) -> None:
    monkeypatch.setattr(scrub, "PIECE_BYTES", 4000)
    monkeypatch.setattr(stream_files, "SEARCH_STEP_COST", 10)
    cluster = await filled(make_cluster, limits)
    await cluster.stop("n1")
    indexes = list(cluster.folder_of("n1").rglob("*.times"))
    assert indexes
    for path in indexes:
        path.unlink()
    await cluster.start("n1")
    node = cluster.running["n1"]
    await until(lambda: node.status.ready, "n1 to be ready")
    if limits is ON_READ:
        search = asyncio.create_task(node.reads.find_timestamp("s", 1 << 50))
        for offset in (0, 100, 200):
            assert (await node.reads.record_at("s", offset)).value == VALUES[offset]
        assert not search.done(), "other reads run between its steps"
        assert await search == len(VALUES)
    await until(lambda: all(path.exists() for path in indexes), "the time indexes")
