"""The system calls of storage that differ between Linux and macOS.

Windows only imports this module, for the commands that decode batches or read history.
"""

from __future__ import annotations

import errno
import os
import sys
from typing import BinaryIO, Final

if sys.platform != "win32":
    import fcntl

BUFFERS_MAX: Final = 1024
"""Most buffers that one system call takes: IOV_MAX of both systems."""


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
