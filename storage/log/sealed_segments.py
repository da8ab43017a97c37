"""The sealed segments of a log: tracked by offset range and size, and opened on demand.

Opening a log of thousands of segments touches none of them. A few stay open: those read last
(`idle_segments.py`), and those with unsynced bytes. A segment is synced through the descriptor that
wrote it, because the kernel may report a write-back error to no descriptor opened later.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict

from ..deleted_files import ReplacesLostFiles
from ..filesystem import FileSystem
from ..segments.names import store_path
from ..segments.sealed import SealedSegment as SealedSegment
from ..segments.segment import Segment
from ..segments.time_search import SearchBudget
from .idle_segments import IdleSegments


class SealedSegments:
    """A log's sealed segments, ascending and without a gap.

    It keeps their offsets and sizes, and opens a segment on demand. A segment with unsynced bytes
    stays open here until it is synced; after that it belongs to the shared `IdleSegments`. Dropping
    or replacing a segment closes it, but does not remove its files.
    """

    def __init__(
        self, files: FileSystem, folder: str, interval_bytes: int, idle: IdleSegments
    ) -> None:
        self.size_bytes = 0
        self._files = files
        self._folder = folder
        self._interval_bytes = interval_bytes
        self._known: list[SealedSegment] = []
        self._unsynced: OrderedDict[int, Segment] = OrderedDict()
        self._idle = idle
        self._newest: dict[int, int] = {}
        """The largest timestamp of each segment that was searched by time, by base offset."""

    def __len__(self) -> int:
        return len(self._known)

    def extents(self) -> list[tuple[int, int]]:
        """Return (base offset, bytes) of each segment."""
        return [(segment.base_offset, segment.size) for segment in self._known]

    def oldest(self) -> SealedSegment | None:
        """Return the oldest sealed segment, unopened, if there is one."""
        return self._known[0] if self._known else None

    def all_segments(self) -> list[SealedSegment]:
        return self._known.copy()

    def register(self, segment: SealedSegment) -> None:
        """Register a segment without opening it. Segments must be added in offset order."""
        self._known.append(segment)
        self.size_bytes += segment.size

    def seal(self, segment: Segment) -> None:
        """Seal the segment that was active, and keep it open until it is synced."""
        segment.seal()
        self.register(SealedSegment(segment.base_offset, segment.next_offset, segment.size))
        self._unsynced[segment.base_offset] = segment

    def drop_below(self, offset: int, *, keeps_last: bool) -> bool:
        """Forget the segments that end at or below `offset`; return whether there were any.

        The newest stays if `keeps_last`. The files are left alone.
        """
        hi = len(self._known) - keeps_last
        count = bisect_right(
            self._known, offset, hi=max(0, hi), key=lambda known: known.next_offset
        )
        self._forget(0, count)
        return count > 0

    def replace(self, new: SealedSegment) -> list[SealedSegment]:
        """Replace the segments that cover the offsets of `new` with `new`; return the old ones."""
        first = bisect_left(self._known, new.base_offset, key=lambda known: known.base_offset)
        last = bisect_left(self._known, new.next_offset, key=lambda known: known.next_offset)
        replaced = self._known[first : last + 1]
        assert replaced[0].base_offset == new.base_offset
        assert replaced[-1].next_offset == new.next_offset
        self._forget(first, last + 1)
        self._known.insert(first, new)
        self.size_bytes += new.size
        return replaced

    def _forget(self, first: int, end: int) -> None:
        for known in self._known[first:end]:
            self.size_bytes -= known.size
            self._newest.pop(known.base_offset, None)
            segment = self._unsynced.pop(known.base_offset, None)
            if segment is not None:
                segment.close()
            self._idle.close(self._folder, known.base_offset)
        del self._known[first:end]

    def holding(self, offset: int) -> SealedSegment | None:
        """Return the sealed segment that holds `offset`, unopened, if there is one."""
        number = bisect_right(self._known, offset, key=lambda known: known.base_offset) - 1
        if number < 0 or offset >= self._known[number].next_offset:
            return None
        return self._known[number]

    def ending_at(self, offset: int) -> SealedSegment | None:
        """Return the segment that ends at `offset`, if there is one."""
        number = bisect_left(self._known, offset, key=lambda known: known.next_offset)
        if number < len(self._known) and self._known[number].next_offset == offset:
            return self._known[number]
        return None

    def find(self, offset: int) -> Segment | None:
        """Return the sealed segment that holds `offset`, opened, if there is one."""
        known = self.holding(offset)
        return self._open_segment(known) if known is not None else None

    def find_timestamp(
        self, timestamp: int, start: int, budget: SearchBudget, *, is_exact: bool
    ) -> int | None:
        """Return the base offset of the first batch with a record at or after `timestamp` (ms).

        Searches from the segment that holds `start`; None if there is none. Raises DamagedBatch,
        SearchPaused.
        """
        first = bisect_right(self._known, start, key=lambda known: known.next_offset)
        for known in self._known[first:]:
            if self._newest.get(known.base_offset, timestamp) < timestamp:
                continue
            segment = self._open_segment(known)
            found = segment.find_timestamp(timestamp, budget, is_exact=is_exact)
            self._newest[known.base_offset] = segment.max_timestamp()
            if found is not None:
                return found
            budget.charge_segment(known.size)
        return None

    def last(self) -> Segment | None:
        """Return the newest sealed segment, opened, if there is one."""
        return self._open_segment(self._known[-1]) if self._known else None

    def sync(self, *, unsynced_max: int = 0) -> None:
        """Sync segments, oldest first, until at most `unsynced_max` are unsynced."""
        for segment in list(self._unsynced.values()):
            if len(self._unsynced) <= unsynced_max:
                break
            segment.sync()
            # A signal handler may have synced the log meanwhile.
            if self._unsynced.pop(segment.base_offset, None) is not None:
                self._idle.add(self._folder, segment)

    def close(self) -> None:
        segments = list(self._unsynced.values())
        self._unsynced.clear()
        self._idle.close_all(self._folder)
        for segment in segments:
            segment.close()

    def _open_segment(self, known: SealedSegment) -> Segment:
        base_offset = known.base_offset
        segment = self._unsynced.get(base_offset) or self._idle.get(self._folder, base_offset)
        if segment is None:
            try:
                segment = self._open_files(known)
            except FileNotFoundError:
                if not self._replace_lost(known):
                    raise
                segment = self._open_files(known)
            self._idle.add(self._folder, segment)
        return segment

    def _open_files(self, known: SealedSegment) -> Segment:
        return Segment.open(
            self._files,
            self._folder,
            known.name,
            self._interval_bytes,
            next_offset=known.next_offset,
            tolerates_damage=True,
        )

    def _replace_lost(self, known: SealedSegment) -> bool:
        """Create a deleted data file again if it can be repaired; return whether one exists now."""
        if not isinstance(self._files, ReplacesLostFiles):
            return False
        path = store_path(self._folder, *known.name)
        return self._files.exists(path) or self._files.replace_lost(path, known.size)
