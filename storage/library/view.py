"""One object's view of its folder, and the check that nobody else has changed the log since.

The files have no change counter, so the check compares what a change leaves behind:

    an append                               the size of the newest store
    a roll, a compaction, a removal         the names of the stores
    a rollback, then as many new bytes      the last batch's header, or the newest store's identity
"""

from __future__ import annotations

import os
import time

from ..filesystem import file_size
from ..log.segment_list import SegmentList
from ..segments.names import segment_names, store_names
from .files import LogFiles
from .locks import FolderLock

_TICK_S = 0.05
"""An upper bound of the step of a file system's clock, if its times have fractions of a second."""


class FolderView:
    """The stores of a folder as they were at the last `capture`; none at first."""

    def __init__(self, files: LogFiles, folder: str, lock: FolderLock) -> None:
        self.stores: list[str] = []
        self.newest_size = 0
        self._newest_path: str | None = None
        self._newest_id: int | None = None
        self._files = files
        self._folder = folder
        self._lock = lock
        self._stamp: tuple[int, int, int] | None = None
        """The folder's inode and times when its names were last found unchanged."""
        self._stamp_seen_at = 0.0
        self._trusts_stamp = False

    def capture(self, *, is_writer: bool) -> None:
        """Record the current stores. A writer has the write lock, and gets its mark here."""
        self._files.has_changed_names = False
        self._stamp = None
        self._trusts_stamp = False
        self.stores = self.list_stores() if is_writer else self._list_beside_writer()
        newest = self.stores[-1] if self.stores else None
        if is_writer:
            self._lock.mark(newest)
        self._newest_id = self._lock.file_id(newest)
        self._newest_path = f"{self._folder}/{newest}" if newest else None
        self.newest_size = file_size(self._files, self._newest_path) if self._newest_path else 0

    def list_stores(self) -> list[str]:
        return store_names(self._files.listdir(self._folder))

    def _list_beside_writer(self) -> list[str]:
        """List the stores without a gap: a listing can miss names that are created meanwhile."""
        stores = self.list_stores()
        while True:
            later = self.list_stores()
            added = set(later).difference(stores)
            if not added or (stores and min(added) > stores[-1]):
                return stores
            stores = later

    def is_current(self, segments: SegmentList) -> bool:
        """Return whether the files are still those that `segments` describes."""
        if not self.has_same_stores(segments):
            return False
        if self._newest_path is None:
            return True
        active = segments.active
        if active is not None and active.path == self._newest_path:
            size = active.file_size()
        else:
            size = file_size(self._files, self._newest_path)
        if size != self.newest_size:
            return False
        newest = segments.newest()
        return newest is None or newest.has_last_batch()

    def has_same_stores(self, segments: SegmentList) -> bool:
        """Return whether no store was created or replaced, and none of `segments` was removed.

        The folder's times save the listing, but two changes within one tick leave the same times.
        So they are trusted only after a listing that began a tick after they were first seen.
        """
        stamp = self._read_stamp()
        if self._trusts_stamp and stamp == self._stamp:
            return True
        now = time.monotonic()
        stores = self.list_stores()
        if stores != self.stores and not self._lacks_only_obsolete(stores, segments):
            return False
        if self.stores and self._lock.file_id(self.stores[-1]) != self._newest_id:
            return False
        if stamp != self._stamp:
            self._stamp = stamp
            self._stamp_seen_at = now
        self._trusts_stamp = stamp is not None and now - self._stamp_seen_at > _TICK_S
        return True

    def _lacks_only_obsolete(self, stores: list[str], segments: SegmentList) -> bool:
        """Return whether the only change is the removal of trimmed or replaced segments."""
        if stores[-1:] != self.stores[-1:] or not set(stores).issubset(self.stores):
            return False
        return set(segments.names()).issubset(segment_names(stores))

    def _read_stamp(self) -> tuple[int, int, int] | None:
        if not self._files.is_native:
            return None
        status = os.stat(self._files.resolve(self._folder))
        if status.st_mtime_ns % 10**9 == 0:
            return None
        return status.st_ino, status.st_mtime_ns, status.st_ctime_ns
