"""The locks by which the `Log` objects of one folder coordinate. They add no file to it.

- The *write lock* is exclusive, and held for one call.
- A *writer's mark* is shared, and held until `close`. It blocks nobody: it only keeps another
  `open` from repairing the files.

The kernel's locks used here belong to an open file, so closing another descriptor does not release
them. Each call opens the folder anew, so a parent and its forked child exclude each other too.
"""

from __future__ import annotations

import errno
import os
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress

from ..errors import FolderLocked
from ..filesystem import FileSystem, take_lock
from ..platforms import (
    HAS_BYTE_LOCKS,
    is_byte_shared,
    lock_file,
    release_byte,
    share_byte,
    unlock_file,
)
from .files import absolute_prefix

_WRITE_BYTE = 0
_MARK_BYTE = 1
_UNSUPPORTED = {
    errno.EINVAL,
    errno.EBADF,
    errno.ENOLCK,
    errno.ENOSYS,
    errno.ENOTSUP,
    errno.EOPNOTSUPP,
}


class FolderLock(ABC):
    """One object's handle on a folder's locks. `newest` is the name of the newest store, if any."""

    @abstractmethod
    def try_acquire(self) -> bool:
        """Take the write lock if it is free, and return whether it was."""

    @abstractmethod
    def release(self) -> None:
        """Release the write lock, if this handle has it."""

    @abstractmethod
    def forget_after_fork(self) -> None:
        """Drop a child's copy of the write lock, without releasing the parent's."""

    @abstractmethod
    def mark(self, newest: str | None) -> None:
        """Set the writer's mark, until `unmark` or until the handle is garbage-collected."""

    @abstractmethod
    def unmark(self) -> None: ...

    @abstractmethod
    def is_marked(self, newest: str | None) -> bool:
        """Return whether the folder has a writer's mark. The caller has the write lock."""

    @abstractmethod
    def file_id(self, newest: str | None) -> int | None:
        """Return a number that changes if the newest store is removed and created again."""


def lock_for(files: FileSystem, folder: str) -> FolderLock:
    """Return the best lock that the folder supports. Any `files` may be backed by the real disk."""
    if (
        sys.platform != "win32"
        and os.path.isdir(folder)
        and os.access(folder, os.R_OK, effective_ids=True)
    ):
        if HAS_BYTE_LOCKS and _supports(folder, lambda fd: is_byte_shared(fd, _MARK_BYTE)):
            return _ByteLock(folder)
        if _supports(folder, unlock_file):
            return _WholeFileLock(folder)
    return _ProcessLock(files, folder)


def _supports(folder: str, probe: Callable[[int], object]) -> bool:
    fd = os.open(folder, os.O_RDONLY)
    try:
        probe(fd)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    finally:
        os.close(fd)
    return True


class _KernelLock(FolderLock):
    """The descriptors of locks that all processes of the machine see."""

    def __init__(self, folder: str) -> None:
        self._folder = absolute_prefix(folder) + folder
        self._fd = -1
        self._close_mark: Callable[[], object] | None = None

    @abstractmethod
    def _try_lock(self, fd: int) -> bool: ...

    @abstractmethod
    def _unlock(self, fd: int) -> None: ...

    def try_acquire(self) -> bool:
        if self._fd < 0:
            self._fd = os.open(self._folder, os.O_RDONLY)
        if self._try_lock(self._fd):
            return True
        self.release()
        return False

    def release(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            try:
                self._unlock(fd)
            finally:
                os.close(fd)

    def forget_after_fork(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def unmark(self) -> None:
        if self._close_mark is not None:
            self._close_mark()
            self._close_mark = None

    def file_id(self, newest: str | None) -> int | None:
        if newest is not None:
            with suppress(FileNotFoundError):
                return os.stat(f"{self._folder}/{newest}").st_ino
        return None


class _ByteLock(_KernelLock):
    """Linux's locks on two bytes of the folder. A program's own `flock` does not conflict."""

    def _try_lock(self, fd: int) -> bool:
        # A folder cannot be opened for writing, so it takes only shared locks. Of two contenders
        # that lock first and then look, at least one sees the other and withdraws.
        share_byte(fd, _WRITE_BYTE)
        return not is_byte_shared(fd, _WRITE_BYTE)

    def _unlock(self, fd: int) -> None:
        release_byte(fd, _WRITE_BYTE)

    def mark(self, newest: str | None) -> None:
        if self._close_mark is None:
            fd = os.open(self._folder, os.O_RDONLY)
            self._close_mark = weakref.finalize(self, os.close, fd)
            share_byte(fd, _MARK_BYTE)

    def is_marked(self, newest: str | None) -> bool:
        return is_byte_shared(self._fd, _MARK_BYTE)


class _WholeFileLock(_KernelLock):
    """The `flock` of the folder as the write lock, and that of the newest store as the mark."""

    def _try_lock(self, fd: int) -> bool:
        try:
            lock_file(fd, is_shared=False)
        except BlockingIOError:
            return False
        return True

    def _unlock(self, fd: int) -> None:
        unlock_file(fd)

    def mark(self, newest: str | None) -> None:
        self.unmark()
        if self.file_id(newest) is not None:
            with suppress(FolderLocked):  # another program's lock has the effect of a mark
                lock = take_lock(f"{self._folder}/{newest}", os.O_RDONLY, is_shared=True)
                self._close_mark = weakref.finalize(self, lock.close)

    def is_marked(self, newest: str | None) -> bool:
        if self.file_id(newest) is None:
            return False
        try:
            take_lock(f"{self._folder}/{newest}", os.O_RDWR, is_shared=False).close()
        except (FolderLocked, PermissionError):
            return True
        return False


class _SharedState:
    """The state that the `_ProcessLock` handles of one folder have in common."""

    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.marks = weakref.WeakSet[FolderLock]()
        self.newest: str | None = None
        self.file_id = 0


_shared_states = weakref.WeakValueDictionary[tuple[int, str], _SharedState]()
_shared_states_mutex = threading.RLock()


class _ProcessLock(FolderLock):
    """Locks within this process, for a folder that the kernel does not know or cannot lock."""

    def __init__(self, files: FileSystem, folder: str) -> None:
        self._is_held = False
        key = (id(files), os.path.normpath(folder))
        with _shared_states_mutex:
            self._shared = _shared_states.setdefault(key, _SharedState())

    def try_acquire(self) -> bool:
        self._is_held = self._shared.mutex.acquire(blocking=False)
        return self._is_held

    def release(self) -> None:
        if self._is_held:
            self._is_held = False
            self._shared.mutex.release()

    def forget_after_fork(self) -> None:
        self.release()

    def mark(self, newest: str | None) -> None:
        self._shared.marks.add(self)
        if newest != self._shared.newest:
            self._shared.newest = newest
            self._shared.file_id += 1

    def unmark(self) -> None:
        self._shared.marks.discard(self)

    def is_marked(self, newest: str | None) -> bool:
        return bool(self._shared.marks)

    def file_id(self, newest: str | None) -> int | None:
        return self._shared.file_id
