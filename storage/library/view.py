"""One object's view of its folder, and the check that nobody else has changed the log since.

The files have no change counter, so the check compares what a change leaves behind:

    an append                               the size of the newest store
    a roll, a compaction, a removal         the names of the stores
    a rollback, then as many new bytes      the last batch's header, or the newest store's identity
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TypeAlias

from ..filesystem import file_size
from ..log.segment_list import SegmentList
from ..segments.names import segment_names, store_names
from .files import LogFiles
from .locks import FolderLock

_Stamp: TypeAlias = tuple[int, int, int]
"""A folder's inode, modification time and change time."""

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
        self._path = files.resolve(folder)
        self._lock = lock
        self._stamp: _Stamp | None = None
        """The folder's stamp when its names were last found unchanged."""
        self._stamp_seen_at = 0.0
        self._trusts_stamp = False
        self._sets_stamps = False

    def capture(self, *, is_writer: bool) -> None:
        """Record the current stores. A writer has the write lock, and gets its mark here."""
        self._files.has_changed_names = False
        self._sets_stamps = is_writer and self._files.is_native
        self._trusts_stamp = False
        self._stamp = self._set_unique_stamp()
        self.stores = self.list_stores() if is_writer else self._list_beside_writer()
        newest = self.stores[-1] if self.stores else None
        if is_writer:
            self._lock.mark(newest)
        self._newest_id = self._lock.file_id(newest)
        self._newest_path = f"{self._folder}/{newest}" if newest else None
        self.newest_size = file_size(self._files, self._newest_path) if self._newest_path else 0
        self._trusts_stamp = self._stamp is not None and not self._lock.is_folder_replaced()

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
        So they are trusted only after a listing that began a tick after they were first seen, or
        after this object made them unique.
        """
        stamp = self._read_stamp()
        if self._trusts_stamp and stamp == self._stamp:
            return True
        if self._lock.is_folder_replaced():
            return False
        now = time.monotonic()
        unique_stamp = self._set_unique_stamp()
        stores = self.list_stores()
        if stores != self.stores and not self._lacks_only_obsolete(stores, segments):
            return False
        if self.stores and self._lock.file_id(self.stores[-1]) != self._newest_id:
            return False
        if unique_stamp is not None:
            self._stamp = unique_stamp
            self._trusts_stamp = True
            return True
        if stamp != self._stamp:
            self._stamp = stamp
            self._stamp_seen_at = now
        self._trusts_stamp = stamp is not None and now - self._stamp_seen_at > _TICK_S
        return True

    def _lacks_only_obsolete(self, stores: list[str], segments: SegmentList) -> bool:
        """Return whether the only change is the removal of trimmed or replaced segments."""
        if not self._has_no_new_store(stores):
            return False
        return set(segments.names()).issubset(segment_names(stores))

    def start_after_removal(self, segments: SegmentList) -> int | None:
        """Return the first offset in the files if the oldest of `segments` were removed, and all
        later stores are still the same; else None.
        """
        if self._lock.is_folder_replaced():
            return None
        stores = self.list_stores()
        if not stores or not self._has_no_new_store(stores):
            return None
        if self._lock.file_id(stores[-1]) != self._newest_id:
            return None
        present = segment_names(stores)
        start = present[0].base_offset
        listed = segments.names()
        kept = [name for name in listed if name.base_offset >= start]
        if not kept or kept == listed or kept[0].base_offset != start:
            return None
        return start if set(kept).issubset(present) else None

    def _has_no_new_store(self, stores: list[str]) -> bool:
        return stores[-1:] == self.stores[-1:] and set(stores).issubset(self.stores)

    def _set_unique_stamp(self) -> _Stamp | None:
        """Date the folder one tick back, to a nanosecond that no later change can give it.

        Returns None unless this is a writer that owns the folder, and the time is stored exactly.
        """
        if not self._sets_stamps:
            return None
        past_ns = (time.time_ns() - int(_TICK_S * 10**9)) | 1  # no coarser clock has odd times
        with suppress(OSError):
            os.utime(self._path, ns=(past_ns, past_ns))
            stamp = self._read_stamp()
            if stamp is not None and stamp[1] == past_ns:
                return stamp
        self._sets_stamps = False  # further attempts would keep the times from ever being trusted
        return None

    def _read_stamp(self) -> _Stamp | None:
        if not self._files.is_native:
            return None
        status = os.stat(self._path)
        if status.st_mtime_ns % 10**9 == 0:
            return None
        return status.st_ino, status.st_mtime_ns, status.st_ctime_ns
