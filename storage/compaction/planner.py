"""The compaction planner decides which records to remove, and which segments to merge.

1. It *scans* what is new since the last compaction: where is the newest record of each key?
   If there are too many keys for memory, the pass ends early, or it sorts the keys of all its
   segments on disk (`sorted_keys.py`).
2. It *evaluates* the segments, oldest first (`evaluate`): which records have a newer one?
   Neighbours that will fit into one segment make a run, with a bitmap of its kept records.
3. `Merge` makes a new segment of each run by that bitmap, and decides nothing itself.

Runs come in log order, so a tombstone is removed with or after the older records of its key, and
never in the same pass (see `Planner`).
"""

from __future__ import annotations

from typing import NamedTuple

from ..batches.batch import Batch
from ..batches.segment_reference import is_reference
from ..errors import OffsetOutOfRange
from ..segments.offset_index import RELATIVE_OFFSET_MAX
from ..segments.sealed import SealedSegment, VerifyCursor
from .bitmap import BITMAP_RECORDS_MAX, BitmapWriter, join_bitmaps
from .merge import Run
from .newest_offsets import NewestOffsets
from .sorted_keys import SortedKeys, SortPlan
from .source import CompactableLog

RUN_SEGMENTS_MAX = 1_000
BITMAP_BYTES_MAX = 4 * 1024 * 1024
"""The packed size from which a bitmap keeps all further records; another merge removes those.

It takes over 20 million records to reach it. A million further ones add under 5 KB.
"""


class EvaluatedSegment(NamedTuple):
    """One segment, with the packed bitmap of its kept records."""

    segment: SealedSegment
    bitmap: bytes
    size_bytes: int
    """The estimated size of the kept records."""
    records: int
    loses_records: bool


class PlannedMerge(NamedTuple):
    """A run of segments to be merged into one, with the packed bitmap of its kept records."""

    segments: list[SealedSegment]
    bitmap: bytes
    last_tombstone: tuple[int, int] | None = None
    """Offset and Raft index of the last expired tombstone that the pass has found so far."""

    @property
    def run(self) -> Run:
        return Run.of(self.segments)


class Planner:
    """The planner of one compaction pass. It works in steps, so that other work can interleave.

    It holds the newest offset of each key, a read cursor, and the run being collected, and never
    changes the log's records. `scan` must finish before `evaluate` is called. Memory is bounded by
    `keys_max`, BITMAP_RECORDS_MAX and BITMAP_BYTES_MAX.
    """

    def __init__(
        self,
        log: CompactableLog,
        *,
        cleaned_until: int,
        end_offset: int,
        tombstones_below: int,
        keys_max: int,
        segment_bytes_max: int,
        sort: SortPlan | None = None,
    ) -> None:
        """Plan for the offsets below `end_offset`; below `cleaned_until` every key occurs once.

        Tombstones below `tombstones_below`, which is at most `cleaned_until`, are removed: a
        completed pass has removed the records that they delete.

        With `sort`, a pass with over `keys_max` keys may sort them on disk; call `close` then.
        """
        assert tombstones_below <= cleaned_until
        self.below = end_offset
        """The offset where the pass ends; lowered if its keys exceed the memory or the sort."""
        self._log = log
        self._tombstones_below = tombstones_below
        self._segment_bytes_max = segment_bytes_max
        self._keys_max = keys_max
        self._sort = sort
        self._keys: NewestOffsets | SortedKeys = NewestOffsets(cleaned_until, keys_max)
        self._start_offset = max(cleaned_until, log.first_offset)
        self._cursor = VerifyCursor(self._start_offset, swaps=log.swaps)
        self._evaluating: SealedSegment | None = None
        self._bitmap = BitmapWriter()
        self._is_bitmap_full = False
        """True if the last segment's bitmap keeps records that were not evaluated."""
        self._size = 0
        self._evaluated_until = 0
        self._open: list[EvaluatedSegment] = []

    @property
    def is_sorting(self) -> bool:
        """True while the pass may have temporary files with keys."""
        keys = self._keys
        return isinstance(keys, SortedKeys) and not keys.is_complete

    @property
    def sort_bytes(self) -> int:
        """Bytes that the pass has written to those files, and read from them."""
        return self._keys.file_bytes if isinstance(self._keys, SortedKeys) else 0

    def close(self) -> None:
        """Delete the temporary files of a sort that is incomplete."""
        if isinstance(self._keys, SortedKeys):
            self._keys.close()

    def scan(self, bytes_max: int) -> int | None:
        """Scan the next batches and return their size in bytes; None once the scan is complete.

        Raises DamagedBatch, OffsetOutOfRange, SortFailed.
        """
        if isinstance(self._keys, SortedKeys):
            return self._keys.step()
        if self._cursor.offset >= self.below:
            return None
        self._cursor, batches = self._log.read_verified(self._cursor, bytes_max, end=self.below)
        for batch in batches:
            if is_reference(batch):  # a pass includes only trimmed ones, until their files are gone
                raise OffsetOutOfRange(batch.base_offset, batch.next_offset, self.below)
            if not self._keys.add(batch):
                assert self._keys.stopped_at is not None
                self._on_too_many_keys(self._keys.stopped_at, bytes_max)
                break
        return sum(batch.size for batch in batches)

    def _on_too_many_keys(self, stopped_at: int, step_bytes: int) -> None:
        """End the pass at `stopped_at`, or start again with a sort if that gets much further.

        A sort reads the clean records once more, so it must get further than two passes in memory.
        """
        sort = self._sort
        two_passes_end = stopped_at + (stopped_at - self._start_offset)
        if sort is None or min(self.below, sort.end_offset) <= two_passes_end:
            self.below = stopped_at
            return
        # An unsorted tombstone must not count as cleaned: the records that it deletes would stay.
        self.below = min(self.below, sort.end_offset)
        self._keys = SortedKeys(
            self._log,
            sort._replace(end_offset=self.below),
            tombstones_below=self._tombstones_below,
            keys_max=self._keys_max,
            step_bytes=step_bytes,
        )

    def evaluate(self, bytes_max: int) -> tuple[int, PlannedMerge | None] | None:
        """Evaluate the next batches, after the scan; return None when all are done.

        Returns their size in bytes, and the merge to make before the next step, if one is due.
        Skips segments that were trimmed meanwhile. Raises DamagedBatch, SortFailed.
        """
        if self._evaluating is None and self._is_bitmap_full and self._open:
            # Finish this segment first: a later one may lose the tombstones of its records.
            self._evaluated_until = self._open[0].segment.base_offset
            return 0, self._finish_merge()
        if self._evaluating is None and not self._next_segment():
            planned = self._finish_merge()
            return (0, planned) if planned is not None else None
        segment = self._evaluating
        assert segment is not None
        end_offset = segment.next_offset
        if segment.base_offset < self._log.first_offset:
            self._open.clear()
            self._evaluating, self._evaluated_until = None, end_offset
            return 0, None
        self._cursor, batches = self._log.read_verified(self._cursor, bytes_max, end=end_offset)
        if self._bitmap.removed_records and self._bitmap.size_bytes >= BITMAP_BYTES_MAX:
            self._is_bitmap_full = True
        self._bitmap.add(b"".join(map(self._evaluate_batch, batches)))
        size = sum(batch.size for batch in batches)
        if self._cursor.offset < end_offset:
            return size, None
        evaluated = EvaluatedSegment(
            segment,
            self._bitmap.finish(),
            self._size,
            self._bitmap.records,
            loses_records=self._bitmap.removed_records > 0,
        )
        self._evaluating, self._evaluated_until = None, end_offset
        return size, self._add(evaluated)

    def _evaluate_batch(self, batch: Batch) -> bytes:
        """Return the batch's bitmap, and count the size of its kept records."""
        if self._is_bitmap_full:
            bitmap = b"\1" * batch.count
        elif isinstance(self._keys, SortedKeys):
            assert self._evaluating is not None
            bitmap = self._keys.bitmap(self._evaluating, batch)
        else:
            bitmap = self._keys.bitmap(batch, self._tombstones_below)
        self._size += batch.size * bitmap.count(1) // max(1, batch.count)
        return bitmap

    def _next_segment(self) -> bool:
        """Move on to the next segment; return False if there is none."""
        for segment in self._log.sealed_segments():
            if segment.base_offset >= max(self._evaluated_until, self._log.first_offset):
                if segment.base_offset >= self.below:
                    return False
                self._evaluating = segment
                self._bitmap = BitmapWriter()
                self._is_bitmap_full = False
                self._size = 0
                self._cursor = VerifyCursor(segment.base_offset, swaps=self._log.swaps)
                return True
        return False

    def _add(self, evaluated: EvaluatedSegment) -> PlannedMerge | None:
        """Add a segment to the pending merge; return the previous merge if the segment ends it."""
        # A segment that loses nothing and is over half full is not worth rewriting.
        is_fine = (
            not evaluated.loses_records and evaluated.size_bytes > self._segment_bytes_max // 2
        )
        planned = None
        if is_fine or not self._fits(evaluated):
            planned = self._finish_merge()
        if not is_fine:
            self._open.append(evaluated)
        return planned

    def _fits(self, evaluated: EvaluatedSegment) -> bool:
        together = [*self._open, evaluated]
        first, last = together[0].segment, evaluated.segment
        return (
            sum(each.size_bytes for each in together) <= self._segment_bytes_max
            and sum(each.records for each in together) <= BITMAP_RECORDS_MAX
            and len(together) <= RUN_SEGMENTS_MAX
            and last.next_offset - first.base_offset <= RELATIVE_OFFSET_MAX
            and (len(together) == 1 or self._open[-1].segment.next_offset == last.base_offset)
        )

    def _finish_merge(self) -> PlannedMerge | None:
        """End the pending merge, and return it unless it gains too little to be worthwhile."""
        together, self._open = self._open, []
        sizes = [each.size_bytes for each in together]
        # Without this bound a large segment would be rewritten for each small one after it.
        merges = len(sizes) > 1 and 2 * max(sizes) <= sum(sizes)
        if not merges and not any(each.loses_records for each in together):
            return None
        bitmap = join_bitmaps([each.bitmap for each in together])
        return PlannedMerge([each.segment for each in together], bitmap, self._keys.last_tombstone)
