"""The writers and the identity of a file that `cute ship` reads, on Linux and macOS."""

from __future__ import annotations

import fcntl
import glob
import os
import re
import shutil
import stat
import subprocess
import sys
import time
from contextlib import suppress
from functools import cached_property
from typing import Final

from ...common.platforms import descriptor_path

FRESH_S: Final = 60.0
"""Time after a write for which a file is assumed to have a writer, if `lsof` is not usable."""
_LSOF_TIMEOUT_S: Final = 30.0
_WRITTEN_FILE: Final = re.compile(rb"^a[wu]\ntV?REG\ni([0-9]+)$", re.MULTILINE)
"""A regular file that is open for writing, in the output of `lsof`: access, type and inode."""
_FS_IOC_GETVERSION: Final = 0x80087601


class Writers:
    """A snapshot of the files that processes write to, taken at its first use."""

    def has_file(self, descriptor: int) -> bool:
        """Return whether a process that this one may inspect writes to a file. Raises OSError."""
        if sys.platform == "linux":
            return descriptor_path(descriptor) in self._paths
        status = os.fstat(descriptor)
        if self._inodes is None:
            return abs(time.time() - status.st_mtime) < FRESH_S
        return status.st_ino in self._inodes

    @cached_property
    def _paths(self) -> set[str]:
        found = set()
        for link in glob.iglob("/proc/[0-9]*/fd/*"):
            with suppress(OSError):
                if os.lstat(link).st_mode & stat.S_IWUSR:
                    found.add(os.readlink(link))
        return found

    @cached_property
    def _inodes(self) -> set[int] | None:
        """The inodes according to `lsof`, which macOS includes; None if it fails.

        An equal number on another volume only delays a last line.
        """
        program = shutil.which("lsof") or "/usr/sbin/lsof"  # cron's PATH lacks that folder
        try:
            listing = subprocess.run(  # noqa: S603  # no shell
                [program, "-nPw", "-Ffati"], capture_output=True, timeout=_LSOF_TIMEOUT_S
            ).stdout
        except OSError, subprocess.TimeoutExpired:
            return None
        return {*map(int, _WRITTEN_FILE.findall(listing))} if listing else None


def inode_name(descriptor: int, status: os.stat_result) -> str:
    """Return the inode's number, and its generation if the system tells reused inodes apart."""
    if sys.platform == "linux":
        with suppress(OSError):
            generation = fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, bytes(8))
            return f"{status.st_ino}-{generation.hex()}"
    return str(status.st_ino)


def flush_file(descriptor: int) -> None:
    getattr(os, "fdatasync", os.fsync)(descriptor)
