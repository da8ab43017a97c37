"""The system calls of storage that differ between Linux and macOS.

Windows only imports this module, for the commands that decode batches or read history.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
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
