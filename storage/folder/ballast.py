"""The ballast: a file that holds room for a node's own writes while other files fill its disk.

Freeing space takes some: a trim has to be logged, and a checkpoint saved, before its files may go.
A write that finds the disk full shortens the ballast and is repeated. That is safe, unlike after a
failed fsync: the bytes are still in the caller's hands. The ballast shrinks in small steps, so a
program that keeps filling the disk gets little of it.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final, TypeVar

from ..filesystem import OS_FILES, Buffer, File, FileSystemWrapper
from . import checkpoint
from .data_folder import BALLAST_NAME

T = TypeVar("T")

STEP_BYTES: Final = 256 * 1024
BYTES_MIN: Final = 1024 * 1024
"""The size while the disk is far from full, without the room for a checkpoint."""
BYTES_MAX: Final = 16 * 1024 * 1024
RESERVE_SHARE: Final = 16
"""Divisor of the disk's reserve that gives the full size."""
NEAR_BYTES: Final = 2 * 1024 * 1024 * 1024
"""Free space above the reserve below which the ballast grows to its full size."""


class BallastFiles(FileSystemWrapper):
    """The real disk of one data folder, with its ballast. Thread-safe."""

    def __init__(self, folder: str) -> None:
        super().__init__(OS_FILES)
        self.left_bytes: int | None = None
        """The ballast's size after a write last found the disk full; the reader resets it."""
        self._folder = folder
        self._path = f"{folder}/{BALLAST_NAME}"
        self._lock = threading.Lock()

    def open(self, path: str, *, create: bool = False) -> File:
        return _BallastFile(self, self._with_name(partial(self._files.open, path, create=create)))

    def make_folder(self, path: str) -> None:
        self._with_name(partial(self._files.make_folder, path))

    def rename(self, source: str, target: str) -> None:
        self._with_name(partial(self._files.rename, source, target))

    def refill(self, reserve_bytes: int) -> int:
        """Grow the ballast, as far as that leaves as much space free; return its size.

        The folder must be locked.
        """
        files, wanted = self._files, BYTES_MIN
        free = files.free_bytes(self._folder)
        if free < reserve_bytes + NEAR_BYTES:
            wanted = max(wanted, min(reserve_bytes // RESERVE_SHARE, BYTES_MAX))
        wanted += _size(checkpoint.path_in(self._folder)) // STEP_BYTES * STEP_BYTES
        with self._lock, suppress(OSError):  # the node works without it
            size = _size(self._path)
            end = min(wanted, size + free - wanted)
            if size < end:
                with closing(files.open(self._path, create=not files.exists(self._path))) as file:
                    for position in range(size, end, STEP_BYTES):
                        file.write_at(position, [bytes(STEP_BYTES)])
        return _size(self._path)

    def make_room(self, error: OSError) -> None:
        """Shorten the ballast if `error` says that the disk is full; else raise `error`."""
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise error
        with self._lock:
            size = _size(self._path)
            self.left_bytes = left = max(0, size - STEP_BYTES)
            if not size:
                raise error
            os.truncate(self._path, left)

    def _with_name(self, call: Callable[[], T]) -> T:
        """Make a call that adds a name. One step is enough, unless the disk is out of inodes."""
        try:
            return call()
        except OSError as error:
            self.make_room(error)
        return call()


class _BallastFile:
    """A `File` whose writes take room from the ballast."""

    def __init__(self, files: BallastFiles, file: File) -> None:
        self._files = files
        self._file = file

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        while True:
            try:
                return self._file.write_at(position, buffers)
            except OSError as error:
                self._files.make_room(error)

    def size(self) -> int:
        return self._file.size()

    def read_at(self, position: int, length: int) -> bytes:
        return self._file.read_at(position, length)

    def truncate(self, size: int) -> None:
        self._file.truncate(size)

    def sync(self) -> None:
        self._file.sync()

    def map(self, length: int) -> memoryview:
        return self._file.map(length)

    def close(self) -> None:
        self._file.close()


def _size(path: str) -> int:
    try:
        return os.stat(path).st_size
    except FileNotFoundError:
        return 0
