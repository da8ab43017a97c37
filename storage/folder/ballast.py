"""The ballast: a file that reserves space for a node's own writes when its disk fills up.

Freeing space needs space: a trim has to be logged, and a checkpoint saved, before files may be
removed. A write that finds the disk full shortens the ballast and is retried. That is safe, unlike
after a failed fsync: the caller still has the bytes. The ballast shrinks in small steps, so a
program that keeps filling the disk gets little of it.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from ..filesystem import OS_FILES, Buffer, File, FileSystemWrapper, SupportsWriteback
from ..platforms import allocate
from . import checkpoint
from .data_folder import BALLAST_NAME
from .spare_inodes import SpareInodes

STEP_BYTES: Final = 256 * 1024
BYTES_MIN: Final = 2 * 1024 * 1024
"""The ballast's size while the disk is far from full, excluding space for a checkpoint."""
BYTES_MAX: Final = 16 * 1024 * 1024
RESERVE_SHARE: Final = 16
"""The ballast's full size is the disk reserve divided by this number, up to BYTES_MAX."""
NEAR_BYTES: Final = 2 * 1024 * 1024 * 1024
"""The ballast grows to full size once free space is within this many bytes of the reserve."""
OPTIONAL_FLOOR: Final = 3 / 4
"""Share of the inode reserve that optional files leave free."""
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)


class BallastFiles(FileSystemWrapper):
    """A `FileSystem` that gives up a data folder's ballast and spare inodes when the disk is full.

    Thread-safe.
    """

    def __init__(self, folder: str, optional: tuple[str, ...] = ()) -> None:
        """Wrap the real disk; `optional` are suffixes of files whose writers tolerate ENOSPC."""
        super().__init__(OS_FILES)
        self.left_bytes: int | None = None
        """The ballast's size after the last disk-full error; None once the owner has reset it."""
        self.spare_inodes = SpareInodes(folder)
        self.has_new_names = False
        """Whether a file or folder was created since the owner has reset this."""
        self._folder = folder
        self._optional = optional
        self._path = f"{folder}/{BALLAST_NAME}"
        self._lock = threading.Lock()

    def open(self, path: str, *, create: bool = False) -> File:
        if not create:
            return _BallastFile(self, self._files.open(path))
        if path.endswith(self._optional):
            inodes = self.spare_inodes.counts()
            if inodes is not None and inodes.free < inodes.reserve * OPTIONAL_FLOOR:
                raise OSError(errno.ENOSPC, "too few free inodes for an optional file", path)
        return _BallastFile(self, self._create_entry(partial(self._files.open, path, create=True)))

    def make_folder(self, path: str) -> None:
        self._create_entry(partial(self._files.make_folder, path))

    def rename(self, source: str, target: str) -> None:
        self._create_entry(partial(self._files.rename, source, target))

    def refill(self, reserve_bytes: int, deferred_bytes: int) -> int:
        """Grow the ballast towards its target size, and return its actual size.

        Growth stops where it would leave less free space than the target size.

        It also holds room for `deferred_bytes`, which the next checkpoint has to write before it
        can free anything. The folder must be locked.
        """
        files, wanted = self._files, BYTES_MIN
        free = files.free_bytes(self._folder)
        if reserve_bytes < free < reserve_bytes + NEAR_BYTES:  # below the reserve, spare nothing
            wanted = max(wanted, min(reserve_bytes // RESERVE_SHARE, BYTES_MAX))
        checkpoint_bytes = _size(checkpoint.path_in(self._folder)) + deferred_bytes
        wanted += checkpoint_bytes // STEP_BYTES * STEP_BYTES
        with self._lock, suppress(OSError):  # the node works without it
            size = _size(self._path)
            end = min(wanted, size + free - wanted)
            if size < end:
                if not files.exists(self._path):
                    files.open(self._path, create=True).close()
                with open(self._path, "r+b") as file:
                    allocate(file, size, end - size)
        return _size(self._path)

    def retry_write(self, write: Callable[[], None]) -> None:
        """Repeat a write that found the disk full, and shorten the ballast until it succeeds."""
        with self._lock:
            while True:
                try:
                    return write()
                except OSError as error:
                    self._make_room(error)

    def _make_room(self, error: OSError) -> None:
        """Shorten the ballast if `error` says that the disk is full; else raise `error`.

        The failed call must have run under the lock. Otherwise each of several threads would give
        up a step for the same shortage, and the last could fail although there is space.
        """
        if error.errno not in _FULL:
            raise error
        size = _size(self._path)
        self.left_bytes = left = max(0, size - STEP_BYTES)
        if not size:
            raise error
        os.truncate(self._path, left)

    def _create_entry[T](self, call: Callable[[], T]) -> T:
        """Run a call that creates a directory entry; on a full disk, make room and retry."""
        try:
            return call()
        except OSError as error:
            if error.errno not in _FULL:
                raise
            with self._lock:
                return self._retry_entry(call)
        finally:
            self.has_new_names = True

    def _retry_entry[T](self, call: Callable[[], T]) -> T:
        """Repeat the creation of an entry, and give up ballast or spare inodes until it succeeds.

        One step of the ballast is enough for a name, so a further failure is for lack of an inode.
        """
        has_made_room = False
        while True:
            try:
                return call()
            except OSError as error:
                if error.errno not in _FULL:
                    raise
                inodes = self.spare_inodes.counts()
                if not has_made_room and (inodes is None or inodes.free):
                    self._make_room(error)
                elif not self.spare_inodes.release():
                    raise
                has_made_room = True


class _BallastFile:
    """A `File` that shrinks the ballast and retries when a write finds the disk full."""

    def __init__(self, files: BallastFiles, file: File) -> None:
        self._files = files
        self._file = file
        self.size, self.read_at, self.truncate = file.size, file.read_at, file.truncate
        self.sync, self.map, self.close = file.sync, file.map, file.close

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        try:
            self._file.write_at(position, buffers)
        except OSError as error:
            if error.errno not in _FULL:
                raise
            self._files.retry_write(partial(self._file.write_at, position, buffers))

    def start_writeback(self, position: int, length: int) -> None:
        if isinstance(self._file, SupportsWriteback):
            self._file.start_writeback(position, length)


def _size(path: str) -> int:
    try:
        return os.stat(path).st_size
    except FileNotFoundError:
        return 0
