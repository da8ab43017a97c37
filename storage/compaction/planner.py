"""The planner of a compaction decides which records go, and which segments are merged into one.

1. It *scans* what is new since the last compaction: where is the newest record of each key?
2. It *judges* the segments from the first on: which records have a newer one? Neighbours that will
   fit into one segment make a run, and a bitmap says which of their records stay.
3. `Merge` makes a new segment of each run by that bitmap, and decides nothing any more.

Runs come in the order of the log, so a tombstone goes in a run behind those that held older records
of its key, or in the same one. Not before the next compaction, though: see `Planner`.
"""

from __future__ import annotations

from typing import NamedTuple

from ..log.log import Log
from ..log.sealed_segments import SealedSegment
from ..log.verify import VerifyCursor, read_verified
from ..segments.offset_index import RELATIVE_OFFSET_MAX
from .bitmap import BITMAP_RECORDS_MAX
from .merge import Run
from .newest_offsets import NewestOffsets

RUN_SEGMENTS_MAX = 1_000


class JudgedSegment(NamedTuple):
    """One segment, and what is to become of it."""

    segment: SealedSegment
    bitmap: bytes
    size_bytes: int
    """About what is left of it."""

    @property
    def loses(self) -> bool:
        return 0 in self.bitmap


class PlannedMerge(NamedTuple):
    """A run of segments that is to become one, and the bitmap of its records."""

    segments: list[SealedSegment]
    bitmap: bytes

    @property
    def run(self) -> Run:
        return Run.of(self.segments)


class Planner:
    """Plans one compaction of a log, in steps between which other work can be done."""

    def __init__(
        self,
        log: Log,
        *,
        cleaned_until: int,
        end_offset: int,
        tombstones_below: int,
        keys_max: int,
        segment_bytes_max: int,
    ) -> None:
        """Every key is there once below `cleaned_until`; nothing at or behind `end_offset` takes
        part.

        Tombstones below `tombstones_below`, which is not above `cleaned_until`, go: an earlier
        pass, which ended, has removed what they delete.
        """
        assert tombstones_below <= cleaned_until
        self.below = end_offset
        """Where the pass ends; lower, once it turned out that it cannot go so far."""
        self._log = log
        self._tombstones_below = tombstones_below
        self._segment_bytes_max = segment_bytes_max
        self._newest = NewestOffsets(cleaned_until, keys_max)
        self._cursor = VerifyCursor(max(cleaned_until, log.first_offset), swaps=log.swaps)
        self._judging: SealedSegment | None = None
        self._bitmap = bytearray()
        self._size = 0
        self._judged_until = 0
        self._open: list[JudgedSegment] = []

    def scan(self, bytes_max: int) -> int | None:
        """Take in the next batches and return their bytes; None once that is done.

        Raises DamagedBatch, OffsetOutOfRange.
        """
        if self._cursor.offset >= self.below:
            return None
        self._cursor, batches = read_verified(self._log, self._cursor, bytes_max, end=self.below)
        for batch in batches:
            if not self._newest.add(batch):
                assert self._newest.stopped_at is not None
                self.below = self._newest.stopped_at
                break
        return sum(batch.size for batch in batches)

    def judge(self, bytes_max: int) -> tuple[int, PlannedMerge | None] | None:
        """Judge the next batches, after the scan; return their bytes, and a merge when there is
        one to be made before the next step; None at the end.

        What is trimmed away meanwhile it passes over. Raises DamagedBatch.
        """
        if self._judging is None and not self._begin():
            planned = self._close()
            return (0, planned) if planned is not None else None
        segment = self._judging
        assert segment is not None
        end_offset = segment.next_offset
        if segment.base_offset < self._log.first_offset:
            self._open.clear()
            self._judging, self._judged_until = None, end_offset
            return 0, None
        self._cursor, batches = read_verified(self._log, self._cursor, bytes_max, end=end_offset)
        for batch in batches:
            bitmap = self._newest.bitmap(batch, self._tombstones_below)
            self._bitmap += bitmap
            self._size += batch.size * bitmap.count(1) // max(1, batch.count)
        size = sum(batch.size for batch in batches)
        if len(self._bitmap) > BITMAP_RECORDS_MAX:
            # No pass gets beyond a segment of so many records.
            self.below = min(self.below, segment.base_offset)
            self._judging = None
            return size, None
        if self._cursor.offset < end_offset:
            return size, None
        judged = JudgedSegment(segment, bytes(self._bitmap), self._size)
        self._judging, self._judged_until = None, end_offset
        return size, self._add(judged)

    def _begin(self) -> bool:
        """Turn to the next segment, if there is one."""
        for segment in self._log.sealed_segments():
            if segment.base_offset >= max(self._judged_until, self._log.first_offset):
                if segment.base_offset >= self.below:
                    return False
                self._judging, self._bitmap, self._size = segment, bytearray(), 0
                self._cursor = VerifyCursor(segment.base_offset, swaps=self._log.swaps)
                return True
        return False

    def _add(self, judged: JudgedSegment) -> PlannedMerge | None:
        """Put one more segment to those that become one; or return these, if it does not fit."""
        is_fine = not judged.loses and judged.size_bytes > self._segment_bytes_max // 2
        planned = None
        if is_fine or not self._fits(judged):
            planned = self._close()
        if not is_fine:
            self._open.append(judged)
        return planned

    def _fits(self, judged: JudgedSegment) -> bool:
        together = [*self._open, judged]
        first, last = together[0].segment, judged.segment
        return (
            sum(each.size_bytes for each in together) <= self._segment_bytes_max
            and sum(len(each.bitmap) for each in together) <= BITMAP_RECORDS_MAX
            and len(together) <= RUN_SEGMENTS_MAX
            and last.next_offset - first.base_offset <= RELATIVE_OFFSET_MAX
            and (len(together) == 1 or self._open[-1].segment.next_offset == last.base_offset)
        )

    def _close(self) -> PlannedMerge | None:
        """Return the segments put together, if it is worth to make one of them."""
        together, self._open = self._open, []
        sizes = [each.size_bytes for each in together]
        # A large one is not written again for each small one that comes behind it.
        merges = len(sizes) > 1 and 2 * max(sizes) <= sum(sizes)
        if not merges and not any(each.loses for each in together):
            return None
        bitmap = b"".join(each.bitmap for each in together)
        return PlannedMerge([each.segment for each in together], bitmap)
