"""A running node replaces the files that another program removes from its data folder."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.upkeep import folder_watch
from cute_logger.replication.replica import Replica
from cute_logger.replication.runtime.runtime import WorkerThread, raise_if_failed
from cute_logger.storage.errors import FolderLocked
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.wal import segment
from support.replicas import Cluster, MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow

VALUES = [b"%d" % number * 1_000 for number in range(10)]
SMALL_SEGMENTS = Limits(wal_segment_bytes=4_096, checkpoint_s=3_600)
Loss = Callable[[list[Path]], None]


def delete_all(segments: list[Path]) -> None:
    for path in segments:
        path.unlink()


def delete_folder(segments: list[Path]) -> None:
    shutil.rmtree(segments[0].parent)


def delete_newest(segments: list[Path]) -> None:
    segments[-1].unlink()


def delete_sealed(segments: list[Path]) -> None:
    segments[-2].unlink()


def empty_all(segments: list[Path]) -> None:
    for path in segments:
        os.truncate(path, 0)


def replace_by_copy(segments: list[Path]) -> None:
    shutil.copy(segments[-1], segments[-1].with_name("copy")).replace(segments[-1])


LOSSES = [delete_all, delete_folder, delete_newest, delete_sealed, empty_all, replace_by_copy]


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(folder_watch, "CHECK_S", 0.05)
    caplog.set_level("INFO", folder_watch.logger.name)


async def append_around(cluster: Cluster, loss: Loss) -> None:
    """Append `VALUES`, cause the loss on all nodes, and append once more."""
    for value in VALUES:
        await cluster.append(value)
    for name in cluster.running:
        assert await cluster.values(name) == VALUES
        loss(sorted(cluster.folder_of(name).glob("wal/*.wal")))
    await cluster.append(b"after")


async def check_crash_after_repair(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    names = list(cluster.running)
    await until(lambda: caplog.text.count("log is durable again") >= len(names), "the repair")
    assert any(r.levelname == "ERROR" and r.msg == folder_watch.LOG_LOST for r in caplog.records)
    for node in cluster.running.values():  # a check during the loss sees only a part of it
        watch = node._engine.background.folder_watch
        checked = asyncio.Event()
        watch.check(checked.set)
        await checked.wait()
        await until(lambda watch=watch: not watch._lost_sequence, "the rest of the repair")
    await cluster.append(b"last")
    for name in names:
        await cluster.crash(name)
    await cluster.start()
    assert "setting it aside" not in caplog.text
    for name in names:
        assert await cluster.values(name) == [*VALUES, b"after", b"last"]


@pytest.mark.parametrize(("loss", "count"), [*((loss, 1) for loss in LOSSES), (delete_all, 5)])
async def test_records_survive_a_crash_after_the_loss_of_the_log(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, loss: Loss, count: int
) -> None:
    cluster = await make_cluster(count, SMALL_SEGMENTS)
    await append_around(cluster, loss)
    await check_crash_after_repair(cluster, caplog)


async def test_checkpoint_replaces_a_log_whose_copy_does_not_fit(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(segment, "copy_to_name", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    cluster = await make_cluster(1)
    await append_around(cluster, delete_all)
    await check_crash_after_repair(cluster, caplog)


@pytest.mark.parametrize("loss", LOSSES)
async def test_clean_stop_repairs_a_loss_that_no_check_has_seen(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, loss: Loss
) -> None:
    monkeypatch.setattr(folder_watch, "CHECK_S", 3_600)
    cluster = await make_cluster(1, SMALL_SEGMENTS)
    await append_around(cluster, loss)
    await cluster.stop()
    await cluster.start()
    assert await cluster.values("n1") == [*VALUES, b"after"]


async def test_idle_node_writes_its_other_files_again(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(1)
    await cluster.append(b"kept")
    await cluster.running["n1"]._checkpoint()
    folder = cluster.folder_of("n1")
    identity = (folder / "node").read_bytes()
    paths = [folder / name for name in ("lock", "node", "format", "checkpoint")]
    delete_all(paths)
    await until(lambda: all(path.exists() for path in paths), "the files")
    assert (folder / "node").read_bytes() == identity
    with pytest.raises(FolderLocked):
        DataFolder.open(str(folder), "n1")
    await cluster.crash("n1")
    await cluster.start()
    assert await cluster.values("n1") == [b"kept"]


async def test_files_that_the_node_drops_itself_are_not_reported(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    limits = Limits(wal_segment_bytes=2_048, wal_retain_bytes=0, checkpoint_s=0.001)
    cluster = await make_cluster(1, limits)
    for value in 10 * VALUES:
        await cluster.append(value)
    assert cluster.running["n1"]._engine.core.journal.base_index > 0
    assert not [record for record in caplog.records if record.name == folder_watch.logger.name]


def delete_all_streams(segments: list[Path]) -> None:
    shutil.rmtree(segments[0].parents[1])


@pytest.mark.parametrize("loss", [delete_all, delete_folder, delete_all_streams])
async def test_checkpoint_writes_a_deleted_open_segment_again(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, loss: Loss
) -> None:
    cluster = await make_cluster(1)
    node = await cluster.leader()
    await cluster.append(b"before")
    await node._checkpoint()
    loss(sorted(cluster.folder_of("n1").glob("streams/*/*.log")))
    await cluster.append(b"after")
    await node._checkpoint()
    assert "a segment was deleted: wrote it again" in caplog.text
    await cluster.append(b"last")
    await cluster.stop()
    await cluster.start()
    assert await cluster.values("n1") == [b"before", b"after", b"last"]


@contextmanager
def streams_thread_held(node: Replica) -> Iterator[None]:
    """Keep the node from seeing its folder in the middle of a change."""
    barrier = threading.Barrier(2, timeout=60)
    for _ in range(2):
        node._runtime.run(WorkerThread.STREAMS, barrier.wait, raise_if_failed)
    barrier.wait()
    yield
    barrier.wait()


async def test_node_stops_if_its_intact_folder_is_replaced(make_cluster: MakeCluster) -> None:
    """If a node went on after a lazy unmount, its disk would return rolled back."""
    cluster = await make_cluster(1)
    await cluster.append(b"kept")
    node, folder = cluster.running["n1"], cluster.folder_of("n1")
    with streams_thread_held(node):
        original = folder.rename(folder.with_name("original"))
        folder.mkdir()
    await until(lambda: node.failed.done() or (folder / "node").exists(), "the check")
    assert not (folder / "node").exists()
    assert "unmounted or moved" in str(node.failed.result())
    await cluster.crash("n1")
    shutil.rmtree(folder)
    original.rename(folder)
    await cluster.start()
    assert await cluster.values("n1") == [b"kept"]


async def test_node_refills_a_folder_that_was_deleted_and_created_again(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = await make_cluster(1)
    await cluster.append(b"kept")
    node, folder = cluster.running["n1"], cluster.folder_of("n1")
    await node._checkpoint()
    with streams_thread_held(node):
        shutil.rmtree(folder)
        folder.mkdir()
    await until(lambda: "log is durable again" in caplog.text, "the repair")
    delete_all(sorted(folder.glob("wal/*.wal")))
    await cluster.stop()
    await cluster.start()
    assert await cluster.values("n1") == [b"kept"]


async def test_log_is_restored_although_another_file_cannot_be(
    make_cluster: MakeCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = OSError(errno.ENOSPC, "full")
    monkeypatch.setattr(DataFolder, "restore_own_files", Mock(side_effect=full))
    cluster = await make_cluster(1)
    await append_around(cluster, delete_all)
    await check_crash_after_repair(cluster, caplog)
