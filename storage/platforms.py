"""The system calls of storage that differ between Linux and macOS.

Windows only imports this module, for the commands that decode batches or read history.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
from collections.abc import Callable
from functools import cache
from typing import BinaryIO, Final

if sys.platform != "win32":
    import fcntl

BUFFERS_MAX: Final = 1024
"""Most buffers that one system call takes: IOV_MAX of both systems."""
HAS_BYTE_LOCKS: Final = sys.platform == "linux"
"""True if a `LockableByte` may be used."""
# A Python that was built with old headers lacks these names, and must still take the same locks.
_F_OFD_GETLK: Final = 36
_F_OFD_SETLK: Final = 37
_BYTE_LOCK: Final = struct.Struct("hhqqi4x")
"""Linux's `struct flock`: type, whence, start, length, pid."""
_SYNC_FILE_RANGE_WRITE: Final = 2
"""The only flag that is safe: those that wait consume the error that the next fsync must report."""
_WRITE_ERRORS: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT)


def sync_data(fd: int) -> None:
    """Make a file's bytes durable."""
    if sys.platform == "darwin":
        _flush_disk_cache(fd)
    else:
        os.fdatasync(fd)


def sync_names(fd: int) -> None:
    """Make a folder's entries durable."""
    if sys.platform == "darwin":
        _flush_disk_cache(fd)
    else:
        os.fsync(fd)


if sys.platform == "darwin":

    def _flush_disk_cache(fd: int) -> None:
        """Sync a file on macOS, whose fsync leaves the bytes in the disk's own cache."""
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno != errno.ENOTSUP:
                raise
            os.fsync(fd)  # a network share offers no more


def start_writeback(fd: int, position: int, length: int) -> None:
    """Have Linux begin to write a range of a file to the disk. This makes nothing durable.

    Blocks while the disk's queue is full. Raises OSError if the disk fails, but does nothing where
    the system lacks or forbids the call.
    """
    sync_file_range = _load_sync_file_range()
    if sync_file_range is None:
        return
    error_number = sync_file_range(fd, position, length, _SYNC_FILE_RANGE_WRITE)
    if error_number in _WRITE_ERRORS:
        raise OSError(error_number, os.strerror(error_number))


@cache
def _load_sync_file_range() -> Callable[[int, int, int, int], int] | None:
    """Return `sync_file_range` as a function that returns 0 or an errno; None if it is missing."""
    try:
        import ctypes  # here, because the library works in a Python without it

        function = ctypes.CDLL(None, use_errno=True).sync_file_range
    except ImportError, OSError, AttributeError:
        return None
    function.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    return lambda *arguments: ctypes.get_errno() if function(*arguments) else 0


def lock_file(fd: int, *, is_shared: bool) -> None:
    """Lock a file until it is closed. Raises BlockingIOError if another lock conflicts."""
    fcntl.flock(fd, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def unlock_file(fd: int) -> None:
    """Release the lock of `lock_file`, even if a child process has a copy of the descriptor."""
    fcntl.flock(fd, fcntl.LOCK_UN)


class LockableByte:
    """A position in a file, for shared locks that belong to the open file, not to the process."""

    def __init__(self, position: int) -> None:
        if HAS_BYTE_LOCKS:
            self._shared, self._exclusive, self._unlocked = (
                _BYTE_LOCK.pack(kind, os.SEEK_SET, position, 1, 0)
                for kind in (fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK)
            )

    def share(self, fd: int) -> None:
        fcntl.fcntl(fd, _F_OFD_SETLK, self._shared)

    def release(self, fd: int) -> None:
        """Release the lock, even if a child process has a copy of the descriptor."""
        fcntl.fcntl(fd, _F_OFD_SETLK, self._unlocked)

    def is_shared(self, fd: int) -> bool:
        """Return whether another open file has a lock on the byte."""
        conflict = fcntl.fcntl(fd, _F_OFD_GETLK, self._exclusive)
        kind: int = _BYTE_LOCK.unpack(conflict)[0]
        return kind != fcntl.F_UNLCK


def allocate(file: BinaryIO, size: int, added: int) -> None:
    """Extend a file of `size` bytes by `added` allocated bytes."""
    if sys.platform == "darwin":
        file.seek(size)
        file.write(bytes(added))
    else:
        os.posix_fallocate(file.fileno(), size, added)


def boot_id() -> str:
    """Return the machine's boot id; where there is none, a string that differs for each process."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return file.read()
    except OSError:
        return f"unknown, process {os.getpid()}"
