"""The locks by which the `Log` objects of one folder coordinate. They add no file to it.

- The *write lock* is exclusive, and held for one call.
- A *writer's mark* is shared, and held until `close`. It blocks nobody: it only keeps another
  `open` from repairing the files.

The kernel's locks used here belong to an open file, so closing another descriptor does not release
them. A forked child opens the folder anew, so it and its parent exclude each other too.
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
from ..platforms import HAS_BYTE_LOCKS, LockableByte, lock_file, unlock_file
from .files import absolute_prefix

_WRITE_BYTE = LockableByte(0)
_MARK_BYTE = LockableByte(1)
_MARKS_SHARE = 1 / 8
"""The share of the process's descriptor limit that marks may use. Further writers have none."""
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
    def close(self) -> None:
        """Drop both locks; in a forked child, only its copies. The handle can be used again."""

    @abstractmethod
    def mark(self, newest: str | None) -> None:
        """Set the writer's mark, until `close` or garbage collection. Needs the write lock."""

    @abstractmethod
    def is_folder_replaced(self) -> bool:
        """Return whether the path now names another folder than the one that is held open."""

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
        if HAS_BYTE_LOCKS and _supports(folder, _MARK_BYTE.is_shared):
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
        self._fd = -1
        self._pid = 0
        """The process that opened `_fd`."""
        self._keeps_fd = False
        self._folder = absolute_prefix(folder) + folder

    @abstractmethod
    def _try_lock(self, fd: int) -> bool: ...

    @abstractmethod
    def _unlock(self, fd: int) -> None: ...

    def try_acquire(self) -> bool:
        if self._fd < 0 or self._pid != os.getpid():  # a fork by C code runs no hook
            self._close_folder()
            self._pid = os.getpid()
            self._fd = os.open(self._folder, os.O_RDONLY)
        if self._try_lock(self._fd):
            return True
        self.release()
        return False

    def release(self) -> None:
        if self._fd >= 0:
            self._unlock(self._fd)
            if not self._keeps_fd:
                self._close_folder()

    def close(self) -> None:
        if self._pid == os.getpid():
            self.release()  # in case a KeyboardInterrupt has skipped that
        self._close_folder()
        _marking.discard(self)

    def __del__(self) -> None:
        self._close_folder()

    def _close_folder(self) -> None:
        self._keeps_fd = False
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def _reserve_mark(self) -> bool:
        """Return whether the process can spare a descriptor for this handle's mark."""
        limit = os.sysconf("SC_OPEN_MAX")
        if limit < 0 or len(_marking) < _MARKS_SHARE * limit:
            _marking.add(self)
        return self in _marking

    def is_folder_replaced(self) -> bool:
        return self._fd >= 0 and not os.path.samestat(os.fstat(self._fd), os.stat(self._folder))

    def file_id(self, newest: str | None) -> int | None:
        if newest is not None:
            with suppress(FileNotFoundError):
                return os.stat(f"{self._folder}/{newest}").st_ino
        return None


_marking = weakref.WeakSet[_KernelLock]()
"""The handles that may keep a descriptor between calls."""


class _ByteLock(_KernelLock):
    """Linux's locks on two bytes of the folder. A program's own `flock` does not conflict."""

    def _try_lock(self, fd: int) -> bool:
        # A folder cannot be opened for writing, so it takes only shared locks. Of two contenders
        # that lock first and then look, at least one sees the other and withdraws.
        _WRITE_BYTE.share(fd)
        return not _WRITE_BYTE.is_shared(fd)

    def _unlock(self, fd: int) -> None:
        _WRITE_BYTE.release(fd)

    def mark(self, newest: str | None) -> None:
        if not self._keeps_fd and self._reserve_mark():
            _MARK_BYTE.share(self._fd)
            self._keeps_fd = True

    def is_marked(self, newest: str | None) -> bool:
        return _MARK_BYTE.is_shared(self._fd)


class _WholeFileLock(_KernelLock):
    """The `flock` of the folder as the write lock, and that of the newest store as the mark."""

    _close_mark: Callable[[], object] | None = None

    def _try_lock(self, fd: int) -> bool:
        try:
            lock_file(fd, is_shared=False)
        except BlockingIOError:
            return False
        return True

    def _unlock(self, fd: int) -> None:
        unlock_file(fd)

    def close(self) -> None:
        self._unmark()
        super().close()

    def mark(self, newest: str | None) -> None:
        self._unmark()
        if self.file_id(newest) is not None and self._reserve_mark():
            with suppress(FolderLocked):  # another program's lock has the effect of a mark
                lock = take_lock(f"{self._folder}/{newest}", os.O_RDONLY, is_shared=True)
                self._close_mark = weakref.finalize(self, lock.close)

    def _unmark(self) -> None:
        if self._close_mark is not None:
            self._close_mark()
            self._close_mark = None

    def is_marked(self, newest: str | None) -> bool:
        if self.file_id(newest) is None:
            return False
        try:
            take_lock(f"{self._folder}/{newest}", os.O_RDWR, is_shared=False).close()
        except FolderLocked, PermissionError:
            return True
        return False


class _SharedState:
    """The state that the `_ProcessLock` handles of one folder have in common."""

    def __init__(self) -> None:
        self.holders: dict[str, object] = {}
        """The holder of the write lock. Unlike with a mutex, no interrupt can leave it unknown."""
        self.marks = weakref.WeakSet[FolderLock]()
        self.newest: str | None = None
        self.file_id = 0


_shared_states = weakref.WeakValueDictionary[tuple[int, str], _SharedState]()
_shared_states_mutex = threading.RLock()


class _ProcessLock(FolderLock):
    """Locks within this process, for a folder that the kernel does not know or cannot lock."""

    def __init__(self, files: FileSystem, folder: str) -> None:
        self._token = object()
        key = (id(files), os.path.normpath(folder))
        with _shared_states_mutex:
            self._shared = _shared_states.setdefault(key, _SharedState())

    def try_acquire(self) -> bool:
        return self._shared.holders.setdefault("write", self._token) is self._token

    def release(self) -> None:
        if self._shared.holders.get("write") is self._token:
            del self._shared.holders["write"]

    def close(self) -> None:
        self.release()
        self._shared.marks.discard(self)

    def mark(self, newest: str | None) -> None:
        self._shared.marks.add(self)
        if newest != self._shared.newest:
            self._shared.newest = newest
            self._shared.file_id += 1

    def is_folder_replaced(self) -> bool:
        return False

    def is_marked(self, newest: str | None) -> bool:
        return bool(self._shared.marks)

    def file_id(self, newest: str | None) -> int | None:
        return self._shared.file_id
