"""A bounded pool of file descriptors for the segment data files (stores) of one thread's logs.

A store has a descriptor only while it is among the most recently used. One with unsynced writes
keeps its descriptor until it is synced through it: the kernel may report a write-back error to no
descriptor that is opened later.

At most half of the descriptors have unsynced writes, so a read never waits for an fsync. Appends to
further stores are deferred in memory until their `sync`. With more active streams than descriptors
each stream therefore costs one fsync per checkpoint, not one per append.

Within `batched_syncs`, the fsyncs of many files run at the same time, so that the file system
can cover them with one commit of its journal.

The write-ahead log shares the disk, and its fsync waits behind all that the disk has queued. So
`start_writeback` sends bulk data to the disk as it arrives, and the rest is synced in small groups.
"""

from __future__ import annotations

import mmap
import posixpath
import sys
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import islice

from ..deleted_files import copy_to_name
from ..filesystem import Buffer, File, FileSystem, FileSystemWrapper, SupportsWriteback
from .names import STORE_SUFFIX

DEFERRED_BYTES_MAX = 32 * 1024 * 1024
"""The most bytes of appends buffered in memory for all segment files together.

Beyond this limit, an append syncs other files to free a descriptor for writing.
"""
STORE_DEFERRED_BYTES_MAX = 256 * 1024
"""The most bytes of appends buffered in memory for one segment file."""
COST_BYTES = 128 * 1024
"""The number of unsynced bytes that take about as long to write as one more fsync."""
UNSENT_BYTES = 4 * 1024 * 1024
"""The bytes that may wait in the page cache. A store's writeback is due at its share of them."""
WRITEBACK_BYTES_MIN = 32 * 1024
"""The smallest share of `UNSENT_BYTES`: smaller writes would use up a cloud disk's IOPS."""
WRITEBACK_BYTES_MAX = 256 * 1024
"""The largest share of `UNSENT_BYTES`."""
SYNC_GROUP_BYTES = 1024 * 1024
"""The number of bytes not yet sent to the disk at which a group of concurrent fsyncs is full."""
_BLOCK_SLACK_BYTES = 2 * 4096
"""The extra disk space allowed per file with buffered appends, for whole blocks and its index."""


class StorePool(FileSystemWrapper):
    """A `FileSystem` whose open stores share `open_max` descriptors. No lock: one thread at a time.

    An open store must not be renamed or removed, and closing it may drop its unsynced appends.
    """

    def __init__(
        self,
        files: FileSystem,
        open_max: int,
        sync_threads: int = 1,
        replace_lost: Callable[[str, int], bool] = lambda path, size: False,
        restore_folder: Callable[[str], None] = lambda folder: None,
    ) -> None:
        """Create the pool; `sync_threads` above 1 requires that `files` is thread-safe.

        `replace_lost` gets each store that was deleted while it had no descriptor, as
        `ReplacesLostFiles` describes. `restore_folder` gets the missing folder of a new file.
        """
        assert open_max >= 2, "one descriptor to write, one to read"
        super().__init__(files)
        self.replace_lost = replace_lost
        self._restore_folder = restore_folder
        self.deferred_bytes = 0
        """The size of all appends that are only in memory."""
        self.deferred_stores = 0
        """The number of segment files with appends that are only in memory."""
        self._open_max = open_max
        self._synced: OrderedDict[_PooledFile, File] = OrderedDict()
        """Descriptors that may be closed, least recently used first."""
        self._unsynced: OrderedDict[_PooledFile, File] = OrderedDict()
        """Descriptors with unsynced writes, least recently written first."""
        self.sync_cost = 0
        """A running measure of the fsyncs requested: one for each, plus one per `COST_BYTES`."""
        self.is_postponing = False
        """True within `batched_syncs`."""
        self._sync_threads = sync_threads
        self._postponed: dict[_PooledFile, File] = {}
        """Descriptors whose fsync is postponed; at most a quarter of all."""
        self._postponed_bytes = 0
        """The number of bytes that the postponed fsyncs have to send to the disk."""
        self._postponed_folders: dict[str, None] = {}
        self._writeback_due: OrderedDict[_PooledFile, None] = OrderedDict()
        """The stores of `_unsynced` whose writeback is due, longest waiting first."""
        self._writeback_credit = 0
        """The number of bytes that `start_writeback` may send; negative if it is ahead."""
        self._failure: BaseException | None = None

    @property
    def deferred_room_bytes(self) -> int:
        """The estimated disk space that the buffered appends will need, in bytes."""
        return self.deferred_bytes + self.deferred_stores * _BLOCK_SLACK_BYTES

    def open(self, path: str, *, create: bool = False) -> File:
        try:
            return self._open(path, create=create)
        except FileNotFoundError:
            if not create:
                raise
        self._restore_folder(posixpath.dirname(path))
        return self._open(path, create=True)

    def _open(self, path: str, *, create: bool) -> File:
        if not path.endswith(STORE_SUFFIX):
            return self._files.open(path, create=create)
        store = _PooledFile(self, path)
        store.disk_size = self._open_descriptor(store, create=create).size()
        store.sent_size = store.disk_size
        return store

    def descriptor(self, store: _PooledFile) -> File:
        """Return the store's descriptor; it is valid until another store is used."""
        if (file := self._unsynced.get(store)) is not None:
            return file
        if (file := self._synced.get(store)) is not None:
            self._synced.move_to_end(store)
            return file
        if store in self._postponed:
            self._sync_postponed()
            return self._synced[store]
        try:
            return self._open_descriptor(store)
        except FileNotFoundError:
            if not self.replace_lost(store.path, store.disk_size):
                raise
            return self._open_descriptor(store)

    def _open_descriptor(self, store: _PooledFile, *, create: bool = False) -> File:
        if len(self._synced) + len(self._unsynced) + len(self._postponed) >= self._open_max:
            self._synced.popitem(last=False)[1].close()
        file = self._synced[store] = self._files.open(store.path, create=create)
        return file

    def can_write(self, store: _PooledFile) -> bool:
        """Return whether `store` can be written without first syncing another file."""
        return store in self._unsynced or len(self._unsynced) < self._open_max // 2

    def writable(self, store: _PooledFile) -> File:
        """Return the store's descriptor, which stays open until `mark_synced` or `release`."""
        if (file := self._unsynced.get(store)) is not None:
            self._unsynced.move_to_end(store)
            return file
        if not self.can_write(store):
            self._sync_oldest()
        self.descriptor(store)
        file = self._unsynced[store] = self._synced.pop(store)
        return file

    def _sync_oldest(self) -> None:
        """Free descriptors for writing; in a large pool several, whose fsyncs run together."""
        oldest = [*islice(self._unsynced, self._open_max // 32 or 1)]
        with self.batched_syncs() if oldest[1:] and not self.is_postponing else nullcontext():
            for store in oldest:
                store.sync()

    def record_write(self, store: _PooledFile, length: int) -> None:
        """Count `length` bytes that were written to the descriptor from `writable`."""
        self._writeback_credit += length
        share = min(UNSENT_BYTES // len(self._unsynced), WRITEBACK_BYTES_MAX)
        if store.unsent_bytes >= max(share, WRITEBACK_BYTES_MIN):
            self._writeback_due[store] = None

    def start_writeback(self) -> None:
        """Send about as many bytes to the disk as were written since the last call; may block.

        Equally busy stores become due together, and sending them all would fill the disk's queue.
        A failure is raised by the store's next `sync`.
        """
        while self._writeback_due and self._writeback_credit > 0:
            store, _ = self._writeback_due.popitem(last=False)
            self._writeback_credit -= store.send_full_pages(self._unsynced[store])
        self._writeback_credit = min(self._writeback_credit, 0)

    def mark_synced(self, store: _PooledFile) -> None:
        self._writeback_due.pop(store, None)
        if (file := self._unsynced.pop(store, None)) is not None:
            self._synced[store] = file

    def open_stores(self) -> list[_PooledFile]:
        """Return the stores that have a descriptor."""
        return [*self._unsynced, *self._synced]

    def restore_if_deleted(self, store: _PooledFile) -> bool:
        """Write a deleted store again from its descriptor, if it has one; return whether it did.

        Raises OSError.
        """
        descriptors = self._unsynced if store in self._unsynced else self._synced
        file = descriptors.get(store)
        if file is None or self._files.exists(store.path):
            return False
        descriptors[store] = copy_to_name(self._files, file, store.disk_size, store.path)
        file.close()
        with self.batched_syncs():  # so that a failure also fails the checkpoint
            self.sync_folder(posixpath.dirname(store.path))
        return True

    def release(self, store: _PooledFile) -> None:
        self.mark_synced(store)
        try:
            if store in self._postponed:
                self._sync_postponed()
        finally:
            if (file := self._synced.pop(store, None)) is not None:
                file.close()

    @contextmanager
    def batched_syncs(self) -> Iterator[None]:
        """Postpone the block's fsyncs of stores and folders; all are done when it ends.

        They complete in any order. After a failure nothing that the block synced is durable,
        although the calls returned, so every later block raises that error too.
        """
        self.check_syncs()
        self.is_postponing = True
        try:
            yield
        finally:
            self.is_postponing = False
            self._sync_postponed()

    def check_syncs(self) -> None:
        """Raise the error of a postponed fsync, if one has ever failed."""
        if self._failure is not None:
            raise self._failure

    def sync_folder(self, path: str) -> None:
        self.sync_cost += 1
        if self.is_postponing:
            self._postponed_folders[path] = None
        else:
            self._files.sync_folder(path)

    def postpone_sync(self, store: _PooledFile) -> None:
        """Keep the store's open descriptor until `batched_syncs` has synced it."""
        self.mark_synced(store)
        self._postponed[store] = self._synced.pop(store)
        self._postponed_bytes += store.unsent_bytes
        if len(self._postponed) >= self._open_max // 4 or self._postponed_bytes >= SYNC_GROUP_BYTES:
            self._sync_postponed()

    def _sync_postponed(self) -> None:
        stores, self._postponed = self._postponed, {}
        self._postponed_bytes = 0
        folders, self._postponed_folders = self._postponed_folders, {}
        syncs: list[Callable[[], None]] = [file.sync for file in stores.values()]
        syncs += [partial(self._files.sync_folder, path) for path in folders]
        try:
            call_all(syncs, self._sync_threads)
        except BaseException as error:
            self._failure = error
            raise
        finally:
            self._synced.update(stores)


def call_all(calls: Sequence[Callable[[], None]], threads_max: int) -> None:
    """Make the calls on several threads, including this one; raise the first error, if any."""
    waiting, errors = deque(calls), list[BaseException]()

    def run_waiting_calls() -> None:
        while not errors:
            try:
                call = waiting.popleft()
            except IndexError:
                return
            try:
                call()
            except BaseException as error:
                errors.append(error)

    helpers = []
    for _ in range(min(threads_max, len(calls) // 2) - 1):
        # A daemon, so that an fsync that hangs cannot keep the process from ending.
        helper = threading.Thread(target=run_waiting_calls, name="cute-fsync", daemon=True)
        try:
            helper.start()
        except RuntimeError:  # the limit of threads is reached
            break
        helpers.append(helper)
    run_waiting_calls()
    for helper in helpers:
        helper.join()
    if errors:
        raise errors[0]


class _PooledFile:
    """A `File` that borrows its descriptor from the pool."""

    __slots__ = (
        "_deferred",
        "_failure",
        "_pool",
        "_unsynced_from",
        "disk_size",
        "path",
        "sent_size",
    )

    def __init__(self, pool: StorePool, path: str) -> None:
        self.path = path
        self.disk_size = 0
        """The size of the file on disk, excluding the appends buffered in memory."""
        self.sent_size = 0
        """The length of the file's prefix that a sync or a writeback has sent to the disk."""
        self._pool = pool
        self._deferred = bytearray()
        self._unsynced_from: int | None = sys.maxsize
        """The lowest position changed since it was opened or synced; None just after a sync."""
        self._failure: OSError | None = None
        """The error of a failed sync or writeback, which another file's write may have begun."""

    @property
    def unsent_bytes(self) -> int:
        """The number of appended bytes that wait in the page cache."""
        return self.disk_size - self.sent_size

    def size(self) -> int:
        return self.disk_size + len(self._deferred)

    def read_at(self, position: int, length: int) -> bytes:
        start = position - self.disk_size
        if not self._deferred or start + length <= 0:
            return self._pool.descriptor(self).read_at(position, length)
        if start >= 0:
            return bytes(self._deferred[start : start + length])
        head = self._pool.descriptor(self).read_at(position, -start)
        return head + self._deferred[: start + length] if len(head) == -start else head

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        pool, length = self._pool, sum(map(len, buffers))
        if self._unsynced_from is None or position < self._unsynced_from:
            self._unsynced_from = position
        if (
            not pool.can_write(self)
            and position == self.size()
            and len(self._deferred) + length <= STORE_DEFERRED_BYTES_MAX
            and pool.deferred_bytes + length <= DEFERRED_BYTES_MAX
        ):
            pool.deferred_stores += bool(length) and not self._deferred
            for buffer in buffers:
                self._deferred += buffer
            pool.deferred_bytes += length
            return
        self._flush_deferred(pool.writable(self)).write_at(position, buffers)
        self.disk_size = max(self.disk_size, position + length)
        pool.record_write(self, length)

    def send_full_pages(self, file: File) -> int:
        """Start the writeback of the unsent bytes through `file`, and return their number.

        A partly filled last page is left out: the next append might have to wait for its write.
        """
        start = self.sent_size
        end = self.disk_size - self.disk_size % mmap.PAGESIZE
        if end <= start or not isinstance(file, SupportsWriteback):
            return 0
        try:
            file.start_writeback(start, end - start)
        except OSError as error:
            self._failure = error
        self.sent_size = end
        return end - start

    def truncate(self, size: int) -> None:
        if self._unsynced_from is None:
            self._unsynced_from = size
        self._flush_deferred(self._pool.writable(self)).truncate(size)
        self.disk_size = size
        self.sent_size = min(self.sent_size, size)

    def sync(self) -> None:
        if self._failure is not None:
            raise self._failure
        pool, start = self._pool, self._unsynced_from
        pool.check_syncs()
        if start is None:  # the pool has synced it
            return
        self._unsynced_from = None
        pool.sync_cost += 1 + max(0, self.size() - start) // COST_BYTES
        try:
            file = self._flush_deferred(pool.descriptor(self))
            if pool.is_postponing:
                pool.postpone_sync(self)
            else:
                file.sync()
            self.sent_size = self.disk_size
        except OSError as error:
            self._failure = error
            raise
        finally:
            self._pool.mark_synced(self)

    def map(self, length: int) -> memoryview:
        raise NotImplementedError("a store cannot be mapped: the pool would not see the writes")

    def close(self) -> None:
        self._drop_deferred()
        self._pool.release(self)

    def _flush_deferred(self, file: File) -> File:
        """Write the deferred appends to `file`, and return it."""
        if self._deferred:
            file.write_at(self.disk_size, [self._deferred])
            self.disk_size += len(self._deferred)
            self._drop_deferred()
        return file

    def _drop_deferred(self) -> None:
        self._pool.deferred_bytes -= len(self._deferred)
        self._pool.deferred_stores -= bool(self._deferred)
        self._deferred = bytearray()
