"""A file system for inspection: no call changes a byte or a name on disk."""

from __future__ import annotations

import errno
import os
from typing import NoReturn

from ..filesystem import (
    File,
    FileSystem,
    Lock,
    OsFile,
    OsFileSystem,
    read_around_bad_blocks,
    take_lock,
)


class ReadOnlyFile(OsFile):
    """A read-only file that tolerates unreadable disk blocks."""

    def read_at(self, position: int, length: int) -> bytes:
        """Read with zeros for the blocks that the disk cannot read, so that a scan can continue."""
        length = max(0, min(length, self.size() - position))
        return read_around_bad_blocks(super().read_at, position, length)


class ReadOnlyFileSystem(OsFileSystem):
    """A `FileSystem` that raises OSError (EROFS) for whatever would change something.

    Files are opened read-only, so the kernel refuses changes to them.
    """

    def open(self, path: str, *, create: bool = False) -> File:
        if create:
            _refuse(path)
        return ReadOnlyFile(os.open(path, os.O_RDONLY))

    def make_folder(self, path: str) -> None:
        _refuse(path)

    def rename(self, source: str, target: str) -> None:
        _refuse(source)

    def remove(self, path: str) -> None:
        _refuse(path)

    def remove_folder(self, path: str) -> None:
        _refuse(path)

    def sync_folder(self, path: str) -> None:
        _refuse(path)

    def lock(self, path: str) -> Lock:
        """Take a shared lock on the existing lock file, excluding writers. Raises FolderLocked."""
        return take_lock(path, os.O_RDONLY, is_shared=True)


def _refuse(path: str) -> NoReturn:
    raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)


READ_ONLY_FILES: FileSystem = ReadOnlyFileSystem()
