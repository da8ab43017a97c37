"""The file system of one `Log` object.

Reads and `close` save indexes as a side effect, and must not do that beside another writer. So each
change to an index file needs a permit. The log itself guards the changes to stores.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeAlias, cast

from ..errors import IndexWriteDeclined
from ..filesystem import (
    OS_FILES,
    Buffer,
    CollectedFile,
    File,
    FileSystem,
    FileSystemWrapper,
    OsFile,
)
from ..segments.names import INDEX_SUFFIX, TIME_INDEX_SUFFIX

Permit: TypeAlias = Callable[[Callable[[], Any]], Any]
"""A function that runs a change to an index file, or raises IndexWriteDeclined."""

_INDEX_SUFFIXES = (INDEX_SUFFIX, TIME_INDEX_SUFFIX)


def absolute_prefix(folder: str) -> str:
    """Return the prefix that makes `folder` absolute, unless this user cannot reach it that way."""
    if os.path.isabs(folder) or not os.path.isdir(os.getcwd()):
        return ""
    return f"{os.getcwd()}/"


class LogFiles(FileSystemWrapper):
    """A wrapper that guards index files, and keeps a relative folder valid after `os.chdir`."""

    def __init__(self, files: FileSystem, folder: str, permit: Permit) -> None:
        """Wrap `files`. `permit` is a bound method, whose object this one does not keep alive."""
        super().__init__(files)
        self.is_native = files is OS_FILES
        self.is_read_only = False
        self.has_changed_names = False
        """True if a store may have been created, renamed or removed; the caller resets it."""
        self._permit = weakref.WeakMethod(permit)
        self._prefix = absolute_prefix(folder) if self.is_native else ""

    def resolve(self, path: str) -> str:
        return self._prefix + path

    def open(self, path: str, *, create: bool = False) -> File:
        if not path.endswith(_INDEX_SUFFIXES):
            self.has_changed_names |= create
            file = self._open(path, create=create)
            return CollectedFile(file) if self.is_native and type(file) is OsFile else file
        if not create:
            return _IndexFile(self._open(path, create=False), self._index_write)
        file = self._index_write(partial(self._open, path, create=True))
        return _IndexFile(file, self._index_write)

    def exists(self, path: str) -> bool:
        return self._files.exists(self.resolve(path))

    def listdir(self, path: str) -> list[str]:
        return self._files.listdir(self.resolve(path))

    def make_folder(self, path: str) -> None:
        self._files.make_folder(self.resolve(path))

    def rename(self, source: str, target: str) -> None:
        self.has_changed_names = True
        self._files.rename(self.resolve(source), self.resolve(target))

    def remove(self, path: str) -> None:
        if path.endswith(_INDEX_SUFFIXES):
            self._index_write(partial(self._files.remove, self.resolve(path)))
        else:
            self.has_changed_names = True
            self._files.remove(self.resolve(path))

    def sync_folder(self, path: str) -> None:
        self._files.sync_folder(self.resolve(path))

    def _open(self, path: str, *, create: bool) -> File:
        if self.is_read_only and self.is_native:
            return OsFile(os.open(self.resolve(path), os.O_RDONLY))
        return self._files.open(self.resolve(path), create=create)

    def _index_write[T](self, change: Callable[[], T]) -> T:
        permit = self._permit()
        if permit is None:
            raise IndexWriteDeclined
        return cast("T", permit(change))


class _IndexFile:
    """A `File` that is changed only with a permit."""

    def __init__(self, file: File, permit: Permit) -> None:
        self._file = file
        self._permit = permit

    def size(self) -> int:
        return self._file.size()

    def read_at(self, position: int, length: int) -> bytes:
        return self._file.read_at(position, length)

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        self._permit(partial(self._file.write_at, position, buffers))

    def truncate(self, size: int) -> None:
        self._permit(partial(self._file.truncate, size))

    def sync(self) -> None:
        self._file.sync()

    def map(self, length: int) -> memoryview:
        raise NotImplementedError("an index cannot be mapped: its writes would need no permit")

    def close(self) -> None:
        self._file.close()
