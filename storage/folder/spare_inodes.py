"""Spare inodes: empty files that a node removes when its disk has no inode left for a new file.

They are to inodes what the ballast is to bytes: deleting a stream needs a new checkpoint file, and
perhaps a new segment of the write-ahead log, before any file may be removed.
"""

from __future__ import annotations

import os
import tempfile
import threading
from contextlib import suppress
from typing import Final, NamedTuple

from ..filesystem import OS_FILES
from .data_folder import SPARE_INODES_NAME

SPARE_COUNT: Final = 32
RESERVE_SHARE: Final = 16
"""The reserve is the file system's inodes divided by this number, within the bounds below."""
RESERVE_MIN: Final = 64
RESERVE_MAX: Final = 65_536


class InodeCounts(NamedTuple):
    free: int
    reserve: int
    """Number of free inodes below which new streams and appends are refused."""


class SpareInodes:
    """The spare inodes of one data folder, and the counts of its file system. Thread-safe."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._path = f"{folder}/{SPARE_INODES_NAME}"
        self._is_complete = False
        self._lock = threading.Lock()

    def counts(self) -> InodeCounts | None:
        """Return the file system's counts; None if it has no limit or reports no real numbers.

        Btrfs reports zeros, and network and FUSE file systems report all kinds of constants.
        """
        try:
            disk = os.statvfs(self._folder)
        except FileNotFoundError:
            return None
        if not 0 <= disk.f_favail < disk.f_files or (not disk.f_favail and self._can_create()):
            return None
        reserve = min(max(disk.f_files // RESERVE_SHARE, RESERVE_MIN), RESERVE_MAX)
        return InodeCounts(disk.f_favail, reserve)

    def _can_create(self) -> bool:
        with suppress(OSError), tempfile.TemporaryFile(dir=self._folder):
            return True
        return False

    def refill(self) -> None:
        """Create the missing spares, if that leaves as many free. The folder must be locked."""
        if self._is_complete or (counts := self.counts()) is None or counts.free < 2 * SPARE_COUNT:
            return
        with self._lock, suppress(OSError):  # the node works without them
            if not OS_FILES.exists(self._path):
                OS_FILES.make_folder(self._path)
            for name in {*map(str, range(SPARE_COUNT))} - {*OS_FILES.listdir(self._path)}:
                OS_FILES.open(f"{self._path}/{name}", create=True).close()
            self._is_complete = True

    def release(self) -> bool:
        """Free one inode; return False if no spare is left."""
        with self._lock, suppress(OSError):
            self._is_complete = False
            for name in OS_FILES.listdir(self._path):
                OS_FILES.remove(f"{self._path}/{name}")
                return True
        return False
