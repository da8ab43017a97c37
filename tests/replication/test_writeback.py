"""Early writeback sends a node's bulk data to the disk evenly, and is never more than a hint."""

from __future__ import annotations

import ctypes
import errno
import mmap
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from cute_logger.common.platforms import descriptor_path
from cute_logger.replication.state.commands import CreateStream
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.storage import Log, filesystem, platforms
from cute_logger.storage.filesystem import OS_FILES, File
from cute_logger.storage.folder.ballast import BallastFiles
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.segments import store_pool
from cute_logger.storage.segments.store import SYNC_BYTES
from cute_logger.storage.segments.store_pool import (
    SYNC_GROUP_BYTES,
    WRITEBACK_BYTES_MAX,
    WRITEBACK_BYTES_MIN,
    StorePool,
)
from support.applied import Applied
from support.replicas import MakeCluster
from support.waiting import until

pytestmark = pytest.mark.slow

BULK = bytes(WRITEBACK_BYTES_MAX + 100)
OpenStores = Callable[[int, int], tuple[StorePool, list[File]]]


class Hint(NamedTuple):
    path: str
    position: int
    length: int
    flags: int


@pytest.fixture
def hints(monkeypatch: pytest.MonkeyPatch) -> list[Hint]:
    """The calls of `sync_file_range`, which are recorded instead of made."""
    calls: list[Hint] = []

    def record(fd: int, position: int, length: int, flags: int) -> int:
        calls.append(Hint(descriptor_path(fd), position, length, flags))
        return 0

    monkeypatch.setattr(platforms, "_load_sync_file_range", lambda: record)
    return calls


@pytest.fixture
def fsyncs(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The descriptors of all fsyncs of files, which are recorded instead of made."""
    descriptors: list[int] = []
    monkeypatch.setattr(filesystem, "_sync", descriptors.append)
    return descriptors


@pytest.fixture
def open_stores(tmp_path: Path) -> Iterator[OpenStores]:
    with ExitStack() as opened:

        def open_stores(count: int, open_max: int) -> tuple[StorePool, list[File]]:
            pool = StorePool(OS_FILES, open_max)
            stores = [pool.open(f"{tmp_path}/{n}.log", create=True) for n in range(count)]
            return pool, [opened.enter_context(closing(store)) for store in stores]

        yield open_stores


def append(pool: StorePool, store: File, data: bytes) -> None:
    store.write_at(store.size(), [data])
    pool.start_writeback()


def test_each_full_page_is_sent_once_without_waiting(open_stores: OpenStores, hints, fsyncs):
    pool, [store] = open_stores(1, 16)
    for _ in range(100):
        append(pool, store, bytes(10_001))
    assert len(hints) == 3
    position = 0
    for hint in hints:
        assert (hint.position, hint.length % mmap.PAGESIZE, hint.flags) == (position, 0, 2)
        position += hint.length
    store.sync()
    assert len(fsyncs) == 1


def test_500_equally_busy_stores_cause_no_burst(
    open_stores: OpenStores, hints, fsyncs, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool, stores = open_stores(500, 512)
    data = bytes(WRITEBACK_BYTES_MIN // 4)
    for _ in range(10):
        hints_before = len(hints)
        for store in stores:
            append(pool, store, data)
        assert sum(hint.length for hint in hints[hints_before:]) <= len(stores) * len(data)
    assert len({hint.path for hint in hints}) == 256, "all stores that may have unsynced writes"
    assert not fsyncs

    groups: list[int] = []
    monkeypatch.setattr(store_pool, "call_all", lambda syncs, threads: groups.append(len(syncs)))
    deferred = stores[256:]
    with pool.batched_syncs():
        for store in deferred:
            store.sync()
    assert sum(groups) == len(deferred)
    assert max(groups) == SYNC_GROUP_BYTES // deferred[0].size() + 1


@pytest.mark.parametrize(
    "change",
    [lambda store: store.sync(), lambda store: store.close(), lambda store: store.truncate(0)],
    ids=["synced", "closed", "truncated"],
)
def test_store_that_is_no_longer_due_gets_no_hint(open_stores: OpenStores, hints, change) -> None:
    pool, [store] = open_stores(1, 16)
    store.write_at(0, [BULK])
    change(store)
    pool.start_writeback()
    assert not hints


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.EDQUOT])
def test_failed_writeback_fails_every_later_sync(open_stores: OpenStores, monkeypatch, number):
    monkeypatch.setattr(platforms, "_load_sync_file_range", lambda: lambda *_: number)
    pool, [store] = open_stores(1, 16)
    append(pool, store, BULK)
    for _ in range(2):
        with pytest.raises(OSError, match=rf"Errno {number}\b.*0\.log"):
            store.sync()


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP])
def test_refused_call_does_no_harm(open_stores: OpenStores, fsyncs, monkeypatch, number) -> None:
    monkeypatch.setattr(platforms, "_load_sync_file_range", lambda: lambda *_: number)
    pool, [store] = open_stores(1, 16)
    append(pool, store, BULK)
    store.sync()
    assert len(fsyncs) == 1


@pytest.mark.parametrize(
    "module",
    [
        None,
        SimpleNamespace(CDLL=lambda *_, **__: ctypes.CDLL("/missing/libc.so")),
        SimpleNamespace(CDLL=lambda *_, **__: object()),
    ],
    ids=["no ctypes", "no dynamic loading", "no function"],
)
def test_missing_call_does_no_harm(open_stores: OpenStores, fsyncs, monkeypatch, module) -> None:
    uncached = platforms._load_sync_file_range.__wrapped__
    monkeypatch.setattr(platforms, "_load_sync_file_range", uncached)
    monkeypatch.setitem(sys.modules, "ctypes", module)
    pool, [store] = open_stores(1, 16)
    append(pool, store, BULK)
    store.sync()
    assert len(fsyncs) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has sync_file_range")
def test_real_call_takes_large_positions_and_returns_its_errno(tmp_path: Path) -> None:
    sync_file_range = platforms._load_sync_file_range()
    with open(tmp_path / "file", "wb") as file:
        assert sync_file_range(-1, 0, 4096, 2) == errno.EBADF
        assert sync_file_range(file.fileno(), 1 << 31, 4096, 2) == 0


@pytest.mark.parametrize(
    ("batches", "is_checkpoint_queued", "expected"),
    [(1, False, 1), (1, True, 0), (SYNC_BYTES // len(BULK) + 1, False, 0)],
)
def test_streams_get_a_hint_unless_an_fsync_follows(
    tmp_path: Path, hints, batches: int, is_checkpoint_queued: bool, expected: int
) -> None:
    applied = Applied()
    applied(CreateStream("s", {}, 1))
    for _ in range(batches):
        applied.append(BULK)
    with (
        DataFolder.open(str(tmp_path), "n1") as folder,
        StreamFiles(folder, BallastFiles(folder.path)) as files,
    ):
        files.create(applied.machine.streams["s"].id)
        files.queue(lambda: files.write(applied.machine.backlog.take_unwritten()))
        if is_checkpoint_queued:
            files.queue_checkpoint_sync()
        files.run_queued()
    assert len(hints) == expected


def test_library_gives_no_hints(tmp_path: Path, hints) -> None:
    with Log.open(str(tmp_path)) as log:
        for _ in range(4):
            log.append_records([BULK])
    assert not hints


async def test_blocked_hint_delays_no_append(make_cluster: MakeCluster, monkeypatch) -> None:
    blocked: list[str] = []
    released = threading.Event()

    def block(fd: int, position: int, length: int) -> None:
        assert threading.current_thread() is not threading.main_thread()
        blocked.append(descriptor_path(fd))
        released.wait()

    monkeypatch.setattr(filesystem, "start_writeback", block)
    cluster = await make_cluster()
    try:
        await cluster.append(BULK)
        await until(lambda: len(blocked) == 3, "a hint on each node")
        await cluster.append(b"small")
    finally:
        released.set()
    assert all("/streams/" in path for path in blocked)
