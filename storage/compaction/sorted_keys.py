"""Finds the records that compaction removes by an external sort, if the keys exceed its memory.

All records of the segments are numbered in log order, and each one with a key makes an entry:

    entry    key length u8 │ key, or its digest │ record number u40, big-endian

In sorted order, a record is replaced if the next entry has the same key. The result is one bit for
each record. Bits are addressed by number and not by offset, because a compacted log may have
thousands of offsets for each record.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from ..batches.batch import Batch
from ..batches.segment_reference import is_reference
from ..errors import OffsetOutOfRange, StorageError
from ..indexes.sorted_runs import RUNS_MAX, SortedRuns, split_entries
from ..indexes.value_tree import BadIndex, NoRoom
from ..segments.names import SegmentName
from ..segments.sealed import SealedSegment, VerifyCursor
from .newest_offsets import DIGEST_BYTES, KEY_BYTES_MAX, index_at, key_digest
from .source import CompactableLog

PART_ENTRIES: Final = 8_000
"""Number of entries that one step sorts, writes or merges."""
_NUMBER_BYTES: Final = 5
FILE_BYTES_PER_RECORD: Final = 1 + DIGEST_BYTES + _NUMBER_BYTES + 3
"""The most disk space that a record's entry takes, with its share of the files' framing."""
_KEPT_BY_BYTE: Final = [bytes(1 - (byte >> bit & 1) for bit in range(8)) for byte in range(256)]
"""The bitmap of eight records, for each value of the byte that holds their bits."""


class SortFailed(StorageError):
    """The sort cannot be completed or used. The log is intact, and a pass without it can run."""


class SortPlan(NamedTuple):
    """The permission to sort a pass on disk."""

    runs: SortedRuns
    end_offset: int
    """End of the last segment that may be sorted; see `sortable_until`."""


class _NumberedSegment(NamedTuple):
    name: SegmentName
    first_number: int


def _run_entries(keys_max: int) -> int:
    """Return the length of a run, which takes under a third of the memory of `keys_max` keys."""
    return (keys_max + 1) // 2


def _records_max(keys_max: int) -> int:
    return _run_entries(keys_max) * RUNS_MAX


def sortable_until(segments: Iterable[tuple[int, int]], keys_max: int, disk_bytes: float) -> int:
    """Return the end of the last segment that fits into one sort; 0 if none does.

    `segments` has the end offset and record count of each segment, oldest first. The sort gets the
    memory of `keys_max` keys, and `disk_bytes` for its files.
    """
    records_left = min(_records_max(keys_max), disk_bytes / FILE_BYTES_PER_RECORD)
    sortable_end = 0
    for end_offset, records in segments:
        records_left -= records
        if records_left < 0:
            break
        sortable_end = end_offset
    return sortable_end


class SortedKeys:
    """The records to remove from the first segments of a log.

    Call `step` until it returns None, then `bitmap` for each segment's batches in order, and in
    any case `close`.
    """

    def __init__(
        self,
        log: CompactableLog,
        plan: SortPlan,
        *,
        tombstones_below: int,
        keys_max: int,
        step_bytes: int,
    ) -> None:
        """Prepare the sort of all segments below `plan.end_offset`, including the clean ones."""
        self.is_complete = False
        """True once the result is known, and the files are gone."""
        self.file_bytes = 0
        """Size of the entries that were written to the files, plus that of the merged ones."""
        self.last_tombstone: tuple[int, int] | None = None
        """Offset and Raft index of the last expired tombstone."""
        self._log = log
        self._runs = plan.runs
        self._tombstones_below = tombstones_below
        self._keys_max = keys_max
        self._step_bytes = step_bytes
        self._segments: dict[int, _NumberedSegment] = {}
        """The segments that were read, by base offset."""
        self._record_count = 0
        self._entry_count = 0
        self._removed = bytearray()
        """One bit for each record number, least significant first; 1 if it is removed."""
        self._unsorted: list[bytes] = []
        self._pieces: list[list[bytes]] = []
        """Sorted lists of `PART_ENTRIES` entries, which make the next run with `_unsorted`."""
        self._next_offset = 0
        """Base offset of the batch that `bitmap` expects next."""
        self._next_number = 0
        """Number of that batch's first record."""
        segments = [each for each in log.sealed_segments() if each.base_offset < plan.end_offset]
        self._steps = self._sort(segments)

    def step(self) -> int | None:
        """Do one step, and return the bytes that it read from segments; None once complete.

        Raises DamagedBatch, OffsetOutOfRange and SortFailed, none of which allows another step.
        """
        size = next(self._steps, None)
        if size is None and not self.is_complete:
            raise SortFailed("the sort was interrupted")
        return size

    def bitmap(self, segment: SealedSegment, batch: Batch) -> bytes:
        """Return the bitmap of a batch's kept records (`bitmap.py`), as `NewestOffsets` does.

        Raises SortFailed if the segment was rewritten since the sort: its numbers have changed.
        """
        assert self.is_complete
        numbered = self._segments.get(segment.base_offset)
        if numbered is None or numbered.name != segment.name:
            raise SortFailed(f"the segment at offset {segment.base_offset} changed after the sort")
        if batch.base_offset == segment.base_offset:
            start = numbered.first_number
        else:
            _check_continuity(batch, self._next_offset)
            start = self._next_number
        end = start + batch.count
        self._next_offset = batch.next_offset
        self._next_number = end
        bits = self._removed[start // 8 : end // 8 + 1]
        kept = b"".join(map(_KEPT_BY_BYTE.__getitem__, bits))
        return kept[start % 8 : start % 8 + batch.count]

    def close(self) -> None:
        """End the sort, and delete its files."""
        self._steps.close()
        self._runs.remove()

    def _sort(self, segments: Sequence[SealedSegment]) -> Generator[int]:
        """Yield after each step, with the bytes that it read from segments."""
        for segment in segments:
            yield from self._read_segment(segment)
        yield from self._merge_runs()
        self.is_complete = True

    def _read_segment(self, segment: SealedSegment) -> Iterator[int]:
        """Add a segment's records, until its end or until it is trimmed."""
        log, end_offset = self._log, segment.next_offset
        self._segments[segment.base_offset] = _NumberedSegment(segment.name, self._record_count)
        cursor = VerifyCursor(segment.base_offset, swaps=log.swaps)
        while cursor.offset < end_offset and segment.base_offset >= log.first_offset:
            expected_offset = cursor.offset
            cursor, batches = log.read_verified(cursor, self._step_bytes, end=end_offset)
            # After a swap the cursor starts again, and a record read twice would replace itself.
            _check_continuity(batches[0], expected_offset)
            for batch in batches:
                self._add(batch)
                buffered = len(self._pieces) * PART_ENTRIES + len(self._unsorted)
                if buffered >= _run_entries(self._keys_max):
                    yield from self._write_run()
            yield sum(batch.size for batch in batches)

    def _add(self, batch: Batch) -> None:
        """Number a batch's records, buffer their entries, and mark its expired tombstones."""
        if is_reference(batch):  # a pass includes only trimmed ones, until their files are gone
            raise OffsetOutOfRange(batch.base_offset, batch.next_offset, self._log.log_end_offset)
        first_number = self._record_count
        self._record_count += batch.count
        if self._record_count > (records_max := _records_max(self._keys_max)):
            raise SortFailed(f"expected at most {records_max:,} records, got more")
        self._removed += bytes(self._record_count // 8 + 1 - len(self._removed))
        offsets, rows = batch.rows()
        entries, tombstones_below = self._unsorted, self._tombstones_below
        expired = None
        for number, row in enumerate(rows, first_number):
            key = row[0]
            if key is None:
                continue
            if row[1] is None and offsets[number - first_number] < tombstones_below:
                self._remove(number)
                expired = offsets[number - first_number]
            if len(key) > KEY_BYTES_MAX:
                key = key_digest(key)
            entries.append(b"%c%b%b" % (len(key), key, number.to_bytes(_NUMBER_BYTES, "big")))
        if expired is not None:
            self.last_tombstone = expired, index_at(batch, expired)
        while len(entries) >= PART_ENTRIES:
            self._pieces.append(sorted(entries[-PART_ENTRIES:]))
            del entries[-PART_ENTRIES:]

    def _remove(self, number: int) -> None:
        self._removed[number >> 3] |= 1 << (number & 7)

    def _take_pieces(self) -> list[list[bytes]]:
        """Empty the buffer, and return its entries as sorted lists."""
        pieces = [*self._pieces, sorted(self._unsorted)]
        self._pieces = []
        self._unsorted = []
        self._entry_count += sum(map(len, pieces))
        return pieces

    def _write_run(self) -> Iterator[int]:
        for entries, is_last in split_entries(self._take_pieces(), PART_ENTRIES):
            with _file_errors_as_failure():
                self._runs.add(entries, is_last)
            self.file_bytes += sum(map(len, entries))
            yield 0

    def _merge_runs(self) -> Iterator[int]:
        """Mark each record whose entry is followed by another one of its key."""
        last_run = split_entries(self._take_pieces(), PART_ENTRIES)
        merged_count = 0
        previous = b""
        previous_key = None
        with _file_errors_as_failure():
            for entries, _ in self._runs.merge(last_run, PART_ENTRIES):
                for entry in entries:
                    key = entry[:-_NUMBER_BYTES]
                    if key == previous_key:
                        self._remove(int.from_bytes(previous[-_NUMBER_BYTES:], "big"))
                    previous, previous_key = entry, key
                merged_count += len(entries)
                self.file_bytes += sum(map(len, entries))
                yield 0
        if merged_count != self._entry_count:
            raise SortFailed(f"expected {self._entry_count:,} sorted keys, got {merged_count:,}")


def _check_continuity(batch: Batch, expected_offset: int) -> None:
    if batch.base_offset != expected_offset:
        raise SortFailed(f"expected a batch at offset {expected_offset}, got {batch.base_offset}")


@contextmanager
def _file_errors_as_failure() -> Iterator[None]:
    """Raise SortFailed for an error in the temporary files, which must not stop the node."""
    try:
        yield
    except (OSError, NoRoom, BadIndex) as error:
        raise SortFailed(str(error)) from error
