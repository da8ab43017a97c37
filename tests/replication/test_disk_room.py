"""On a disk that is low on space, appends are refused before they are proposed; the rest works."""

from __future__ import annotations

import errno
import logging
from collections.abc import Iterable
from typing import Any

import pytest

from cute_logger.replication import replica
from cute_logger.replication.api import alarms
from cute_logger.replication.config import Limits
from cute_logger.replication.errors import DiskFull
from cute_logger.replication.model.types import Append
from cute_logger.replication.replica import Replica
from cute_logger.replication.state import disk_backlog
from cute_logger.replication.state.kafka import open_transactions
from cute_logger.replication.streams.disk import checkpoints as persistence
from cute_logger.replication.streams.disk import free_space
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.filesystem import OS_FILES, FileSystem
from cute_logger.storage.folder import checkpoint
from support.replicas import Cluster, MakeCluster, append_of, kafka_append_of
from support.waiting import until

pytestmark = pytest.mark.slow

RESERVE = 1 << 20
ROOMY = 1 << 40


class Disks:
    """The free space that each node's disk is made to report."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.free: dict[str, int] = {}
        monkeypatch.setattr(type(OS_FILES), "free_bytes", lambda _, path: self.of(path))

    def of(self, path: str) -> int:
        return self.free.get(path.rpartition("/")[2], ROOMY)


@pytest.fixture
def disks(monkeypatch: pytest.MonkeyPatch) -> Disks:
    return Disks(monkeypatch)


async def make(make_cluster: MakeCluster) -> Cluster:
    cluster = await make_cluster(limits=Limits(disk_reserve_bytes=RESERVE))
    await cluster.append(b"kept")
    return cluster


async def refused(cluster: Cluster) -> None:
    """Wait until the leader refuses an append."""

    def short() -> bool:
        return any(
            n.status.is_leader and n._engine.background.room_bytes < 0
            for n in cluster.running.values()
        )

    await until(short, "the leader to be short of room")
    leader = await cluster.leader()
    with pytest.raises(DiskFull):
        await leader.writes.append(append_of(b"refused"), timeout_s=60)


async def test_appends_are_refused_when_all_disks_are_low(
    make_cluster: MakeCluster, disks: Disks
) -> None:
    cluster = await make(make_cluster)
    disks.free = dict.fromkeys(cluster.running, RESERVE // 2)
    await refused(cluster)
    assert await cluster.values("n1") == [b"kept"]
    leader = await cluster.leader()
    await leader.writes.delete_stream("s", timeout_s=60)

    disks.free = {}
    await until(lambda: leader._engine.background.room_bytes > 0, "room")
    await leader.writes.create_stream("s", {}, timeout_s=60)
    assert (await cluster.append(b"again")).first_offset == 0


async def test_appends_are_refused_when_a_majority_of_followers_is_low_on_space(
    make_cluster: MakeCluster, disks: Disks
) -> None:
    cluster = await make(make_cluster)
    leader = await cluster.leader()
    disks.free = {name: RESERVE // 2 for name in cluster.running if name != leader.id}
    await refused(cluster)


async def test_leader_steps_down_when_only_its_disk_is_low(
    make_cluster: MakeCluster, disks: Disks
) -> None:
    cluster = await make(make_cluster)
    old = await cluster.leader()
    disks.free = {old.id: RESERVE // 2}
    await until(lambda: not old.status.is_leader, "the leader to give way")
    await cluster.leader()
    assert (await cluster.append(b"new")).first_offset == 1


async def test_full_follower_accepts_no_entries_and_catches_up_later(
    make_cluster: MakeCluster, disks: Disks
) -> None:
    cluster = await make(make_cluster)
    leader = await cluster.leader()
    full = next(node for node in cluster.running.values() if node is not leader)
    disks.free = {full.id: RESERVE // 100}
    await until(lambda: full._engine.core.disk_is_full, "the disk to be full")
    progress = leader._engine.core._leadership.tracker.progress.values()
    await until(lambda: any(each.is_full for each in progress), "the leader to hear of it")
    has = full.status.applied_index
    for number in range(20):
        await cluster.append(b"%d" % number)
    assert full.status.applied_index <= has + 1

    disks.free = {}
    await until(lambda: full.status.applied_index >= leader.status.applied_index, "catching up")
    assert await cluster.values(full.id) == await cluster.values(leader.id)


async def test_checkpoint_without_disk_space_is_retried(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await make_cluster(1, limits=Limits(checkpoint_bytes=1 << 16))
    node = cluster.running["n1"]
    save, attempts = checkpoint.save_in_steps, []

    def no_room(files: FileSystem, folder: str, sections: Iterable[bytes]) -> None:
        attempts.append(folder)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(checkpoint, "save_in_steps", no_room)
    monkeypatch.setattr(persistence, "CHECKPOINT_AGAIN_S", 0.2)
    for number in range(100):
        await cluster.append(b"%d" % number * 1000)
    await until(lambda: len(attempts) >= 2, "a second attempt")
    await node.writes.delete_stream("s", timeout_s=60)
    assert not node.failed.done()

    monkeypatch.setattr(checkpoint, "save_in_steps", save)
    await until(lambda: node.status.vitals().measures.checkpoints, "a checkpoint")
    assert list((cluster.folder_of("n1") / "streams").iterdir()) == []


# ---- settling a large transaction takes room

BUSY = Limits(
    disk_reserve_bytes=0,
    checkpoint_after_trim_s=0.05,
    compaction_period_s=0.05,
    compaction_bytes_per_s=1 << 30,
)
LINK_BYTES = 200_000
"""The size of a large transaction, and the free space of a disk that cannot materialize it."""
WAITS = "a large transaction is waiting for disk space: stream 's'"
STANDS = "applying entries is paused until disk space is freed: stream 's'"


async def with_link(
    make_cluster: MakeCluster, disks: Disks, monkeypatch: pytest.MonkeyPatch, count: int
) -> tuple[Cluster, Replica]:
    """Return a cluster, and a node that lacks the space to materialize a segment reference in `s`.
    That node is a follower if the cluster has any."""
    monkeypatch.setattr(open_transactions, "MEMORY_BYTES", 100)
    monkeypatch.setattr(disk_backlog, "COMPACTIONS_MAX", 2)
    monkeypatch.setattr(free_space, "CHECK_S", 0.05)
    monkeypatch.setattr(replica, "CHECK_S", 0.05)
    monkeypatch.setattr(alarms, "PATIENCE_S", 0.1)
    cluster = await make_cluster(count, limits=BUSY)
    leader = await cluster.leader()
    node = next((each for each in cluster.running.values() if each is not leader), leader)
    large = await kafka_append_of(leader, bytes(LINK_BYTES), b"large")
    till = await leader.producers.register("till", is_kafka=True, timeout_s=60)
    await leader.open_transactions.hold(till, 0, large, timeout_s=60)
    disks.free = {node.id: LINK_BYTES}
    await until(lambda: node.status.vitals().disk_free_bytes <= LINK_BYTES, "a look at the disk")
    await leader.open_transactions.end(till, commits=True, is_begun=True, timeout_s=60)
    return cluster, node


async def compact(cluster: Cluster, stream: str, runs: int) -> None:
    """Overwrite a key until the leader has done `runs` more compaction runs."""
    leader = await cluster.leader()
    config = {"cleanup.policy": "compact", "segment.bytes": 1, "min.cleanable.dirty.ratio": "0"}
    await leader.writes.alter_stream(stream, config, timeout_s=60)
    measures = leader.status.vitals().measures
    for _ in range(runs):
        before = measures.compactions
        for _ in range(3):
            append = Append(stream, encode_records([Record(b"v", b"key")]), 1, 1)
            await leader.writes.append(append, timeout_s=60)
        await until(lambda before=before: measures.compactions > before, "a run")


def alarm(caplog: pytest.LogCaptureFixture, event: str) -> dict[str, Any] | None:
    return next((vars(each) for each in caplog.records if each.getMessage() == event), None)


async def test_link_without_disk_space_blocks_only_its_stream_and_is_logged(
    make_cluster: MakeCluster,
    disks: Disks,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster, node = await with_link(make_cluster, disks, monkeypatch, 3)
    leader, machine = await cluster.leader(), node._engine.machine
    await until(
        lambda: machine.backlog.compactions and not leader._engine.machine.staging_streams,
        "the link's run",
    )
    await leader.writes.create_stream("t", {}, timeout_s=60)
    await compact(cluster, "t", 3)
    await until(lambda: node.status.vitals().measures.compactions >= 3, "the other stream's runs")
    assert await cluster.values(node.id) == [bytes(LINK_BYTES)]
    assert machine.backlog.compactions[0][1].staging_id
    told = await until(lambda: alarm(caplog, WAITS), "the alarm")
    assert (told["node"], told["stream"]) == (node.id, "s")
    assert told["free_bytes"] <= LINK_BYTES < told["needed_bytes"]

    await cluster.stop(node.id)  # a checkpoint after runs that were done out of the log's order
    await cluster.start(node.id)
    await compact(cluster, "s", 3)
    told = await until(lambda: alarm(caplog, STANDS), "the second alarm")
    assert told["runbook"] == "docs/runbooks/disk-short.md"
    disks.free = {}
    machine = cluster.running[node.id]._engine.machine
    assert (await cluster.values(node.id))[0] == bytes(LINK_BYTES)
    await until(
        lambda: not (machine.backlog.compactions or machine.staging_streams), "all runs to be done"
    )


async def test_leader_without_space_to_materialize_reports_it_and_resumes_later(
    make_cluster: MakeCluster,
    disks: Disks,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    _, node = await with_link(make_cluster, disks, monkeypatch, 1)
    assert (await until(lambda: alarm(caplog, WAITS), "the alarm"))["stream"] == "s"
    disks.free = {}
    await until(lambda: not node._engine.machine.staging_streams, "the link to be settled")
    await until(lambda: alarm(caplog, f"over: {WAITS}"), "the alarm's end")


async def test_an_overtaken_keyed_append_stays_refused_when_room_returns(
    make_cluster: MakeCluster,
) -> None:
    leader = await (await make_cluster(1)).leader()
    outcomes: dict[int, list[Any]] = {}
    for number, room_bytes in enumerate((ROOMY, -1, ROOMY)):
        leader._engine.background.room_bytes = room_bytes
        append = append_of(b"v", idempotency_key=str(number))
        leader.writes.submit_appends([append], outcomes.__setitem__, timeout_s=60, at=number)
    await until(lambda: len(outcomes) == 3, "all outcomes")
    assert outcomes[2][0].first_offset == 1
    assert isinstance(outcomes[1][0], DiskFull)
