"""Entries of a btree index that are not in its tree yet, kept for searches. Event loop only.

The indexer passes on the entries that it has extracted. It lags by at least a few milliseconds, so
a search adds the later records itself, and the indexer reuses those: each is decoded once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.kafka import stored_kafka_batch
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.errors import CorruptBatch
from cute_logger.storage.indexes.leapfrog import Run
from cute_logger.storage.indexes.tree_entries import OFFSET_SIZE
from cute_logger.storage.indexes.value_tree import Witness
from cute_logger.storage.indexes.values import Source

STEP_BYTES: Final = 64 << 10
"""Maximum uncompressed bytes that one search adds; they are decoded on the event loop."""
ENTRIES_MAX: Final = 100_000
"""Buffered entries above which searches add no more: the indexer is stopped or too slow."""
_MERGED_MAX: Final = 4_000
"""Size limit, in entries, for merging adjacent sorted runs."""


class ExtractedEntries(NamedTuple):
    """The index entries extracted from a range of consecutive records."""

    end: int
    """Offset after the last record."""
    entries: list[bytes]
    witness: Witness | None


class UncommittedEntries:
    """A btree index's uncommitted entries, as sorted runs, for the offsets up to `end`."""

    def __init__(self, source: Source, through: int) -> None:
        self.runs: tuple[Run, ...] = ()
        """The sorted runs. Never modified in place: a search may read them on another thread."""
        self.end = through
        self._source = source
        self._added: list[bytes] = []
        """Entries that searches extracted, kept until the indexer passes their offsets."""
        self._witness: Witness | None = None

    def add(self, start: int, end: int, entries: list[bytes]) -> None:
        """Add the sorted index entries of the records in `[start, end)`.

        If `start` is above `self.end`, the records in between no longer exist.
        """
        if end <= self.end:
            return
        runs = list(self.runs)
        if start < self.end:  # a search has added some of them; its runs are the short ones
            runs = [run if run.end <= start else _below(run, start) for run in runs]
        # Each run is at least twice as long as the next, so a look-up has few to bisect.
        while runs and len(runs[-1].entries) <= 2 * len(entries) <= _MERGED_MAX:
            entries = sorted([*runs.pop().entries, *entries])
        self.runs, self.end = (*runs, Run(end, entries)), end

    def add_batches(self, batches: Sequence[Batch], bytes_max: int) -> None:
        """Index the records from offset `self.end` on, up to `bytes_max` decompressed bytes."""
        if sum(len(run.entries) for run in self.runs) > ENTRIES_MAX:
            return
        records: list[StoredRecord] = []
        end, room, witness = self.end, bytes_max, self._witness
        for batch in batches:
            if batch.next_offset <= end:
                continue
            if batch.base_offset > end or batch.size > room:
                break
            try:
                if batch.codec != CODEC_KAFKA:
                    body = batch.unpacked(room)
                elif stored_kafka_batch(batch.body).compression:
                    break  # its size is unknown, and beyond a limit it unpacks to placeholders
                else:
                    body = batch.unpacked()
                records += batch.records_from(end, body)
            except CorruptBatch:  # also if it unpacks to too much
                break
            end, room = batch.next_offset, room - len(body)
            witness = batch.term, batch.index
        try:
            entries = sorted(self._source.entries(records))
        except Exception:  # the search scans these records, and the indexer reports the error
            return
        self._witness = witness
        self._added += entries
        self.add(self.end, end, entries)

    def take_added(self, start: int) -> ExtractedEntries | None:
        """Return the entries that searches extracted from offset `start` on; None if none did."""
        first = start.to_bytes(OFFSET_SIZE)
        self._added = [each for each in self._added if each[-OFFSET_SIZE:] >= first]
        return (
            ExtractedEntries(self.end, [*self._added], self._witness) if self.end > start else None
        )

    def drop_committed(self, through: int) -> None:
        """Drop the runs that end at or below offset `through`: they are in the tree now."""
        self.runs = tuple(run for run in self.runs if run.end > through)
        self.end = max(self.end, through)


def _below(run: Run, offset: int) -> Run:
    end = offset.to_bytes(OFFSET_SIZE)
    return Run(offset, [each for each in run.entries if each[-OFFSET_SIZE:] < end])
