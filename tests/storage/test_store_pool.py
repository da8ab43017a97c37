"""The file descriptor pool is bounded, transparent to reads, and never closes an unsynced file."""

from __future__ import annotations

import errno
import threading
from collections.abc import Sequence
from random import Random

import pytest

from cute_logger.storage.filesystem import OS_FILES, Buffer, File, FileSystemWrapper
from cute_logger.storage.segments import store_pool
from cute_logger.storage.segments.store_pool import StorePool
from cute_logger.testing.sim.engine.world.disk import SimDisk
from support.seeds import seeds

pytestmark = pytest.mark.slow


class Watched(FileSystemWrapper):
    """A simulated disk that counts descriptors and fsyncs."""

    def __init__(self) -> None:
        self.disk = SimDisk(Random(0))
        self.disk.is_usable = True
        super().__init__(self.disk)
        self.open_now = self.open_most = self.syncs = self.closed_unsynced = 0

    def open(self, path: str, *, create: bool = False) -> File:
        self.open_now += 1
        self.open_most = max(self.open_most, self.open_now)
        return WatchedFile(self, self.disk.open(path, create=create))

    def durable(self, path: str) -> bytes:
        node = self.disk.find_file(path)
        assert node is not None
        return node.contents()[1]


class WatchedFile:
    def __init__(self, files: Watched, file: File) -> None:
        self._files, self._file, self._is_unsynced = files, file, False
        self.size, self.read_at, self.map = file.size, file.read_at, file.map

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        self._is_unsynced = True
        self._file.write_at(position, buffers)

    def truncate(self, size: int) -> None:
        self._is_unsynced = True
        self._file.truncate(size)

    def sync(self) -> None:
        self._files.syncs += 1
        self._is_unsynced = False
        self._file.sync()

    def close(self) -> None:
        self._files.open_now -= 1
        self._files.closed_unsynced += self._is_unsynced
        self._file.close()


@pytest.mark.parametrize("seed", seeds(10))
def test_pooled_files_behave_like_plain_ones(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_pool, "DEFERRED_BYTES_MAX", 150)
    monkeypatch.setattr(store_pool, "STORE_DEFERRED_BYTES_MAX", 60)
    rng, files = Random(seed), Watched()
    pool = StorePool(files, 4)
    stores = {f"/{n}.log": pool.open(f"/{n}.log", create=True) for n in range(9)}
    model = {path: bytearray() for path in stores}
    for _ in range(1000):
        path = rng.choice(list(stores))
        store, content, choice = stores[path], model[path], rng.random()
        position, data = rng.randint(0, len(content)), rng.randbytes(rng.randint(1, 30))
        if choice < 0.5:
            store.write_at(len(content), [data[:3], memoryview(data)[3:]])
            content += data
        elif choice < 0.55:
            store.write_at(position, [data])
            content[position : position + len(data)] = data
        elif choice < 0.6:
            store.truncate(position)
            del content[position:]
        elif choice < 0.7:
            store.sync()
            assert files.durable(path) == content
        else:
            syncs = files.syncs
            assert store.read_at(position, 50) == content[position : position + 50]
            assert files.syncs == syncs, "a read waits for no fsync"
        assert store.size() == len(content)
        assert pool.deferred_bytes <= 150
    assert (files.open_most, files.closed_unsynced) == (4, 0)
    for store in stores.values():
        store.close()
    assert (files.open_now, pool.deferred_room_bytes) == (0, 0)


def test_many_active_stores_cost_one_fsync_each_per_checkpoint() -> None:
    files = Watched()
    pool = StorePool(files, 16)
    stores = [pool.open(f"/{n}.log", create=True) for n in range(500)]
    for turn in range(20):
        for store in stores:
            store.write_at(100 * turn, [bytes([turn]) * 100])
    assert files.syncs == 0
    for store in stores:
        store.sync()
    assert (files.syncs, files.open_most) == (500, 16)
    assert files.durable("/499.log") == b"".join(bytes([turn]) * 100 for turn in range(20))


def test_fsync_that_fails_for_another_stores_write_is_reported_to_its_owner() -> None:
    files = Watched()
    pool = StorePool(files, 2)
    first, second = (pool.open(f"/{n}.log", create=True) for n in range(2))
    first.write_at(0, [b"lost"])
    files.disk.fail_after, files.disk.loses_on_failure = 0, True
    with pytest.raises(OSError, match=rf"Errno {errno.EIO}\b"):
        second.truncate(0)
    with pytest.raises(OSError, match=r"0\.log"):
        first.sync()


@pytest.mark.parametrize("open_max", [2, 16, 512])
def test_stores_synced_together_are_durable_and_keep_their_descriptors(open_max: int) -> None:
    files = Watched()
    pool = StorePool(files, open_max)
    stores = [pool.open(f"/{n}.log", create=True) for n in range(50)]
    for store in stores:
        store.write_at(0, [b"kept"])
    with pool.batched_syncs():
        for store in stores:
            store.sync()
        stores[-1].close()
    assert {files.durable(f"/{n}.log") for n in range(50)} == {b"kept"}
    assert (files.syncs, files.closed_unsynced) == (50, 0)
    assert files.open_most <= open_max


def test_store_that_the_pool_has_synced_is_not_synced_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_pool, "DEFERRED_BYTES_MAX", 0)
    files = Watched()
    pool = StorePool(files, 128)
    stores = [pool.open(f"/{n}.log", create=True) for n in range(300)]
    for store in stores:
        store.write_at(0, [b"kept"])
    for store in stores:
        store.sync()
    assert {files.durable(f"/{n}.log") for n in range(300)} == {b"kept"}
    assert (files.syncs, files.open_most, files.closed_unsynced) == (300, 128, 0)


class MeetingFolders(FileSystemWrapper):
    """The fsyncs of four folders wait for each other; those on helper threads then fail."""

    def __init__(self) -> None:
        super().__init__(OS_FILES)
        self._barrier = threading.Barrier(4, timeout=30)

    def sync_folder(self, path: str) -> None:
        if int(path[1:]) >= 4:
            return
        self._barrier.wait()
        if threading.current_thread().name == "cute-fsync":
            raise OSError(errno.EIO, "lost")


def test_fsyncs_run_concurrently_and_a_failure_on_any_thread_is_permanent() -> None:
    pool = StorePool(MeetingFolders(), 16, sync_threads=4)

    def sync(count: int) -> None:
        with pool.batched_syncs():
            for number in range(count):
                pool.sync_folder(f"/{number}")

    for count in (8, 0):
        with pytest.raises(OSError, match="lost"):
            sync(count)
