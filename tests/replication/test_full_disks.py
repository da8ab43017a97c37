"""Other files fill real disks to the last block: no node fails, and space can still be freed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.health import reports
from cute_logger.replication.errors import DiskFull
from cute_logger.replication.model.types import Append
from cute_logger.replication.runtime import clock, descriptors
from cute_logger.replication.streams.compaction import compactor
from cute_logger.replication.streams.disk import free_space
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.folder.data_folder import BALLAST_NAME
from support.replicas import PATIENT, Cluster, append_of
from support.waiting import until

pytestmark = [pytest.mark.real, pytest.mark.slow]

MiB = 1 << 20
LIMITS = Limits(
    disk_reserve_bytes=64 * MiB,
    checkpoint_after_trim_s=0.05,
    retention_period_s=0.05,
    compaction_period_s=0.05,
    compaction_bytes_per_s=1 << 30,
    checkpoint_bytes=MiB,
    wal_segment_bytes=MiB,
    wal_retain_bytes=MiB,
)
"""With these limits, a node's ballast file has 4 MiB, and below 2 MiB free a disk is critical."""


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """Three nodes, each on a tmpfs of its own."""
    monkeypatch.setattr(free_space, "CHECK_S", 0.05)
    made = Cluster(tmp_path, 3, LIMITS, PATIENT)
    with contextlib.ExitStack() as mounts:
        for folder in map(made.folder_of, made.addresses):
            folder.mkdir()
            if run("mount", "-t", "tmpfs", "-o", "size=100m", "tmpfs", folder):
                pytest.skip("cannot mount a tmpfs")
            mounts.callback(run, "umount", "--lazy", folder)
        await made.start()
        try:
            yield made
            assert not any(node.failed.done() for node in made.running.values())
        finally:
            for name in list(made.running):
                await made.crash(name)


def run(*command: object) -> int:
    return subprocess.run(list(map(str, command)), check=False, capture_output=True).returncode


def fill(cluster: Cluster, *names: str, left_bytes: int = 0) -> None:
    for folder in map(cluster.folder_of, names or cluster.addresses):
        with (folder / "other").open("ab") as file, contextlib.suppress(OSError):
            while (free := shutil.disk_usage(folder).free - left_bytes) > 0:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, free)


async def refuses_appends(cluster: Cluster) -> None:
    leader = await cluster.leader()
    await until(lambda: leader._engine.background.room_bytes < 0, "the leader to notice")
    with pytest.raises(DiskFull):
        await leader.writes.append(append_of(b"refused"), timeout_s=60)


async def frees(cluster: Cluster, size: int) -> None:
    folders = list(map(cluster.folder_of, cluster.running))
    await until(lambda: all(shutil.disk_usage(each).free >= size for each in folders), "free space")


async def load(cluster: Cluster, stream: str, mebibytes: int) -> None:
    """Append one segment per MiB, all with one key, and wait until every node has them."""
    leader = await cluster.leader()
    await leader.writes.create_stream(stream, {"segment.bytes": MiB}, timeout_s=60)
    body = encode_records([Record(bytes(MiB - 1000), b"key")])
    for _ in range(mebibytes):
        await leader.writes.append(Append(stream, body, 1, MiB - 1000), timeout_s=60)
    await written(cluster)


async def written(cluster: Cluster) -> None:
    """Wait until every node has all records in its segments."""
    index = (await cluster.leader()).status.applied_index
    for node in cluster.running.values():
        machine = node._engine.machine
        await until(
            lambda m=machine: m.applied_index >= index and not m.backlog.unwritten_bytes, "writes"
        )


async def test_space_is_freed_on_disks_without_a_free_block(cluster: Cluster) -> None:
    for stream in ("trimmed", "deleted", "retained", "compacted"):
        await load(cluster, stream, 4)
    await load(cluster, "s", 0)
    await cluster.append(b"kept")

    fill(cluster)
    await refuses_appends(cluster)
    await (await cluster.leader()).writes.trim("trimmed", 4, timeout_s=60)
    await frees(cluster, 3 * MiB)

    for name in cluster.addresses:
        await cluster.crash(name)
    fill(cluster)
    await cluster.start()
    await refuses_appends(cluster)
    await (await cluster.leader()).writes.delete_stream("deleted", timeout_s=60)
    await frees(cluster, 3 * MiB)

    await cluster.stop("n1")  # the others are a majority only together
    for stream, change in (
        ("retained", {"retention.records": 1}),
        ("compacted", {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}),
    ):
        fill(cluster)
        await (await cluster.leader()).writes.alter_stream(stream, change, timeout_s=60)
        await frees(cluster, MiB)
    fill(cluster, "n1")
    await cluster.start("n1")
    assert await cluster.values("n1") == [b"kept"]


async def test_a_refusal_names_the_full_disks_before_their_periodic_reports(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await load(cluster, "s", 0)
    monkeypatch.setattr(reports, "REPORT_S", 1e6)
    monkeypatch.setattr(reports, "SILENT_S", 1e6)
    senders = [node._engine.background.reports for node in cluster.running.values()]
    await until(lambda: all(each._report_at > clock.now() + 10 for each in senders), "last reports")
    leader = await cluster.leader()
    followers = {name for name, node in cluster.running.items() if node is not leader}

    def short() -> set[str]:
        return {node.id for node in leader.status.cluster().nodes if node.disk_is_short}

    fill(cluster, *followers, left_bytes=32 * MiB)
    await refuses_appends(cluster)
    await until(lambda: short() == followers, "the status to name both disks")
    for name in followers:
        (cluster.folder_of(name) / "other").unlink()
    await until(lambda: not short(), "the status to name no disk")


@pytest.mark.parametrize("full", ["all", "followers", "the only running follower"])
async def test_other_commands_leave_space_reserved_for_a_deletion(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, full: str
) -> None:
    monkeypatch.setattr(LIMITS, "wal_retain_bytes", 1 << 30)  # so the log only grows
    await load(cluster, "s", 4)
    leader = await cluster.leader()
    followers = [name for name, node in cluster.running.items() if node is not leader]
    if full == "the only running follower":
        await cluster.stop(followers.pop())
    fill(cluster, *(cluster.addresses if full == "all" else followers))
    await refuses_appends(cluster)
    with pytest.raises(DiskFull, match="only commands that free space"):  # noqa: PT012
        for _ in range(1000):
            await leader.writes.create_stream("t", {"x": "x" * 20_000}, timeout_s=60)
    await leader.writes.delete_stream("s", timeout_s=60)
    await frees(cluster, 2 * MiB)


async def test_disks_that_fill_during_appends_lose_nothing(cluster: Cluster) -> None:
    await load(cluster, "s", 0)
    leader, acknowledged = await cluster.leader(), dict[int, bytes]()

    async def produce(value: bytes) -> None:
        with contextlib.suppress(DiskFull):
            while True:
                receipt = await leader.writes.append(append_of(value), timeout_s=60)
                acknowledged[receipt.first_offset] = value

    producers = asyncio.gather(*(produce(bytes([number]) * 20_000) for number in range(8)))
    await until(lambda: len(acknowledged) > 50, "some appends")
    fill(cluster)
    await producers
    for name in cluster.running:
        assert dict(enumerate(await cluster.values(name))) == acknowledged


async def test_deferred_appends_of_many_streams_fit_on_a_full_disk(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descriptors, "STORES_MAX", 2)
    monkeypatch.setattr(LIMITS, "checkpoint_bytes", 64 * MiB)
    await cluster.stop()
    await cluster.start()
    await load(cluster, "s", 4)
    leader, body = await cluster.leader(), encode_records([Record(bytes(200_000))])
    for name in map(str, range(30)):
        await leader.writes.create_stream(name, {}, timeout_s=60)
        await leader.writes.append(Append(name, body, 1, 200_000), timeout_s=60)
    await load(cluster, "s", 0)
    disks = [node._engine.background.capacity for node in cluster.running.values()]
    later = clock.now() + 0.2
    await until(lambda: all(each._check_at > later for each in disks), "a look at the disks")

    fill(cluster)
    await refuses_appends(cluster)
    await leader.writes.delete_stream("s", timeout_s=60)
    await frees(cluster, 2 * MiB)


async def test_compaction_waits_for_disk_space(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(compactor, "NO_ROOM_S", 0.5)
    leader = await cluster.leader()
    await leader.writes.create_stream("s", {"segment.bytes": 8 * MiB}, timeout_s=60)
    for number in (0, *range(90)):
        body = encode_records([Record(bytes(100_000), b"%d" % number)])
        await leader.writes.append(Append("s", body, 1, 100_000), timeout_s=60)
    await written(cluster)
    fill(cluster, left_bytes=2 * MiB)  # enough to begin a pass, not to end it
    change = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}
    await leader.writes.alter_stream("s", change, timeout_s=60)
    await until(lambda: "compaction postponed" in caplog.text, "the warning")

    for name in cluster.running:
        (cluster.folder_of(name) / "other").unlink()
    measures = [node.status.vitals().measures for node in cluster.running.values()]
    await until(lambda: all(each.compactions for each in measures), "compaction")


@pytest.mark.parametrize(("left_bytes", "is_outdated"), [(0, False), (0, True), (3 * MiB, True)])
async def test_snapshot_waits_for_disk_space(
    cluster: Cluster,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    left_bytes: int,
    is_outdated: bool,
) -> None:
    """A fetch can write far more than the ballast's size between two periodic measurements."""
    leader = await cluster.leader()
    behind = next(name for name in cluster.running if name != leader.id)
    await cluster.stop(behind)
    await load(cluster, "s", 8)
    await until(lambda: leader._engine.core.journal.base_index > 7, "the log to be dropped")
    fill(cluster, behind, left_bytes=left_bytes)
    if is_outdated:
        monkeypatch.setattr(free_space.Capacity, "poll", lambda _: None)
    await cluster.start(behind)
    node, folder = cluster.running[behind], cluster.folder_of(behind)
    warning = "waiting for disk space to fetch a snapshot"
    await until(lambda: warning in caplog.text or node.failed.done(), "the warning")
    assert not node.failed.done()
    room_bytes = shutil.disk_usage(folder).free + (folder / BALLAST_NAME).stat().st_size
    assert room_bytes >= free_space.FLOOR_BYTES // 2

    (folder / "other").unlink()
    await until(lambda: node.status.applied_index >= leader.status.applied_index, "the snapshot")
    assert len(await cluster.values(behind)) == 8
