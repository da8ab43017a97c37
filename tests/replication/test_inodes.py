"""Real disks run out of inodes: no node fails, and streams can still be deleted."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from cute_logger.client.models.cluster import cluster_from
from cute_logger.commands.health.diagnosis import diagnose
from cute_logger.commands.health.survey import Survey
from cute_logger.replication.config import Limits
from cute_logger.replication.errors import DiskFull
from cute_logger.replication.model.types import Append
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime.runtime import WorkerThread
from cute_logger.replication.streams.disk import inodes
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.folder.spare_inodes import SpareInodes
from support.replicas import PATIENT, Cluster
from support.waiting import until

from .test_full_disks import run

pytestmark = pytest.mark.slow

LIMITS = Limits(disk_reserve_bytes=1 << 20, checkpoint_after_trim_s=0.05)
BODY = encode_records([Record(bytes(9000))])
Start = Callable[..., Awaitable[Cluster]]


@pytest.fixture
async def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    """Start nodes, each on a tmpfs with that many inodes."""
    monkeypatch.setattr(inodes, "CHECK_S", 0.2)
    async with contextlib.AsyncExitStack() as stack:

        async def stop(cluster: Cluster) -> None:
            failures = [
                node.failed.result() for node in cluster.running.values() if node.failed.done()
            ]
            for name in list(cluster.running):
                await cluster.crash(name)
            assert not failures

        async def start(*counts: int) -> Cluster:
            cluster = Cluster(tmp_path, len(counts), LIMITS, PATIENT)
            for folder, count in zip(
                map(cluster.folder_of, cluster.addresses), counts, strict=True
            ):
                folder.mkdir()
                if run("mount", "-t", "tmpfs", "-o", f"size=1g,nr_inodes={count}", "tmpfs", folder):
                    pytest.skip("cannot mount a tmpfs")
                stack.callback(run, "umount", "--lazy", folder)
            stack.push_async_callback(stop, cluster)
            await cluster.start()
            leader = await cluster.leader()
            await until(lambda: all(e.disk_bytes for e in leader.status.cluster().nodes), "reports")
            return cluster

        yield start


async def append(node: Replica, stream: str) -> None:
    await node.writes.append(Append(stream, BODY, 1, 9000), timeout_s=60)


async def create_until_refused(node: Replica, writers: int = 1) -> list[str]:
    names, created = (f"chat-{number}" for number in itertools.count()), []

    async def create() -> None:
        with contextlib.suppress(DiskFull):
            for name in itertools.islice(names, 1000):
                await node.writes.create_stream(name, {}, timeout_s=60)
                created.append(name)
                await append(node, name)

    await asyncio.gather(*(create() for _ in range(writers)))
    return created


def has_recovered(node: Replica) -> bool:
    """The leader decides whether to accept appends at its next poll after a measurement."""
    is_refusing = any(each.refuses_appends for each in node.status.cluster().nodes)
    return not is_refusing and not findings_of(node)


def findings_of(node: Replica) -> list[str]:
    info = cluster_from(msgspec.to_builtins(asdict(node.status.cluster())))
    return [each.reason for each in diagnose(Survey({"n1": info}, {})) if "inodes" in each.reason]


def take_all_inodes(folder: Path) -> None:
    with contextlib.suppress(OSError):
        for number in itertools.count():
            (folder / f"other-{number}").touch()


@pytest.mark.real
@pytest.mark.parametrize("writers", [1, 300])
async def test_streams_are_refused_until_some_are_deleted(start: Start, writers: int) -> None:
    cluster = await start(300)
    created = await create_until_refused(await cluster.leader(), writers)
    assert 50 < len(created) < 150
    await cluster.crash("n1")
    await cluster.start()
    node = await cluster.leader()
    await until(lambda: findings_of(node), "the finding")
    with pytest.raises(DiskFull, match="not enough inodes for new streams"):
        await node.writes.create_stream("more", {}, partitions=10, timeout_s=60)
    assert not (await node.writes.create_stream(created[0], {}, timeout_s=60))[1]
    for name in created:
        await node.writes.delete_stream(name, timeout_s=60)
    await until(lambda: has_recovered(node), "free inodes")
    await node.writes.create_stream("more", {}, timeout_s=60)
    await append(node, "more")


@pytest.mark.real
async def test_node_restarts_and_deletes_after_other_files_took_every_inode(start: Start) -> None:
    cluster = await start(300)
    node, folder = await cluster.leader(), cluster.folder_of("n1")
    for name in ("full", "empty"):
        await node.writes.create_stream(name, {}, timeout_s=60)
    await append(node, "full")
    await until(lambda: len(os.listdir(folder / "streams")) == 2, "the streams' folders")
    take_all_inodes(folder)
    with contextlib.suppress(DiskFull):
        await append(node, "empty")
    await cluster.crash("n1")
    take_all_inodes(folder)
    await cluster.start()
    node = await cluster.leader()
    (reason,) = await until(lambda: findings_of(node), "the finding")
    assert reason.startswith("appends are refused")
    with pytest.raises(DiskFull):
        await append(node, "full")
    await node.writes.delete_stream("full", timeout_s=60)
    await until(lambda: len(os.listdir(folder / "streams")) == 1, "the removal")


@pytest.mark.real
@pytest.mark.parametrize("is_stalled", [False, True])
async def test_small_segments_do_not_use_up_the_inodes(start: Start, is_stalled: bool) -> None:
    """While the streams thread is stalled, no segment is created and nothing is measured."""
    node = await (await start(300)).leader()
    await node.writes.create_stream("s", {"segment.bytes": 16_384}, timeout_s=60)
    resume = threading.Event()
    if is_stalled:
        node._runtime.run(WorkerThread.STREAMS, resume.wait, lambda _: None)
    try:
        with pytest.raises(DiskFull):  # noqa: PT012
            for _ in range(2000):
                await append(node, "s")
    finally:
        resume.set()
    await node.writes.trim("s", node.reads.stream("s").high_watermark, timeout_s=60)
    await until(lambda: has_recovered(node), "free inodes")


@pytest.mark.real
async def test_partitions_that_would_crash_one_follower_are_refused(start: Start) -> None:
    cluster = await start(5000, 5000, 5000)
    leader = await cluster.leader()
    await leader.writes.create_stream("s", {}, timeout_s=60)
    small = next(name for name in cluster.running if name != leader.id)
    assert not run("mount", "-o", "remount,nr_inodes=200", cluster.folder_of(small))
    nodes = lambda: leader.status.cluster().nodes  # noqa: E731
    await until(lambda: any((each.disk_free_inodes or 999) < 200 for each in nodes()), "its report")
    with pytest.raises(DiskFull, match=f"{small} has"):
        await leader.writes.add_partitions("s", 200, timeout_s=60)
    for number in range(150):  # a majority has room, and the follower stops taking entries
        await leader.writes.create_stream(f"chat-{number}", {}, timeout_s=60)
        await append(leader, f"chat-{number}")
    (reason,) = await until(lambda: findings_of(leader), "the finding")
    assert reason.startswith(f"the disk of {small}")


@pytest.mark.parametrize(
    ("total", "free"), [(0, 0), (1000, 1000), (999, 10**6), (9, -1), (1000, 0)]
)
def test_made_up_inode_counts_are_ignored(
    total: int, free: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=total, f_favail=free))
    spares = SpareInodes(str(tmp_path))
    spares.refill()
    assert (spares.counts(), os.listdir(tmp_path)) == (None, [])
