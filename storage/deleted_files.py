"""Rescue of a file that another program has deleted while this process uses it."""

from __future__ import annotations

import errno
import posixpath
from contextlib import closing, suppress
from typing import Protocol, runtime_checkable

from .filesystem import File, FileSystem

_NEW_SUFFIX = ".new"
"""The suffix of an unfinished copy. Recovery removes such files."""
_COPY_BYTES = 1024 * 1024
_SPARE_BYTES = 1024 * 1024
"""Space that a copy leaves free. On a full disk, a write to the log would end the node."""


@runtime_checkable
class ReplacesLostFiles(Protocol):
    """A file system whose owner can repair a deleted segment from other copies."""

    def replace_lost(self, path: str, size: int) -> bool:
        """Create the file again as `size` damaged bytes; return False if it cannot be repaired."""


def create_zeroed(files: FileSystem, path: str, size: int) -> None:
    """Create a file of `size` zeros under a durable name. Raises OSError."""
    folder = posixpath.dirname(path)
    restore_folder(files, folder)
    with closing(files.open(path, create=True)) as file:
        file.truncate(size)
    files.sync_folder(folder)


def restore_folder(files: FileSystem, folder: str) -> None:
    """Create `folder` again if it was deleted, unless its parent is gone too."""
    parent = posixpath.dirname(folder) or "."
    if not files.exists(folder) and files.exists(parent):
        files.make_folder(folder)
        try:
            files.sync_folder(parent)
        except OSError:
            files.remove_folder(folder)  # or the next call would take its name for durable
            raise


def copy_to_name(files: FileSystem, source: File, size: int, path: str) -> File:
    """Give `path` the first `size` bytes of `source`, atomically, and return the open copy.

    The caller must sync the folder. Raises OSError, and then leaves no file behind.
    """
    folder = posixpath.dirname(path)
    restore_folder(files, folder)
    if files.free_bytes(folder) < size + _SPARE_BYTES:
        raise OSError(errno.ENOSPC, f"no space for a copy of {size} bytes", path)
    new_path = path + _NEW_SUFFIX
    copy = files.open(new_path, create=True)
    try:
        for start in range(0, size, _COPY_BYTES):
            copy.write_at(start, [source.read_at(start, min(_COPY_BYTES, size - start))])
        copy.sync()
        files.rename(new_path, path)
    except OSError:
        copy.close()
        with suppress(FileNotFoundError):
            files.remove(new_path)
        raise
    return copy
