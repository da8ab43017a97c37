"""Materializes segment references: copies the staged batches into a segment that replaces each.

It works like a compaction that keeps every record and decodes none. Everything except
`due_reference` blocks and runs on the streams thread, one short step at a time.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from cute_logger.storage.batches.segment_reference import rebase_batch, source_of
from cute_logger.storage.compaction.merge import MergedSegment
from cute_logger.storage.errors import OffsetOutOfRange
from cute_logger.storage.log.log import Log
from cute_logger.storage.log.verify import VerifyCursor
from cute_logger.storage.segments.names import SegmentName

from ...state.compacted_run import CompactedRun
from ...state.stream import SegmentReference, Stream
from ..disk.stream_files import StreamFiles, attributed_to_staging

STEP_BYTES = 1 << 20
PACE_FACTOR = 8
"""Copy rate as a multiple of `compaction_bytes_per_s`; it is higher as nothing is decoded."""
ROOM_FACTOR = 2
"""Free space needed, as a multiple of the staged segment's size: for the copy and the log."""


class DueReference(NamedTuple):
    name: str
    stream_id: int
    reference: SegmentReference


def due_reference(streams: Iterable[Stream], last_id: int) -> DueReference | None:
    """Return the next segment reference to materialize; None if there is none.

    The oldest comes first, but stream `last_id`, which was tried last, goes to the end. That way a
    reference that cannot be materialized does not block those of other streams.
    """
    due = (
        DueReference(each.name, each.id, each.references[0]) for each in streams if each.references
    )
    return min(
        due, key=lambda each: (each.stream_id == last_id, each.reference.staging_id), default=None
    )


class SegmentCopy:
    """Copies staged batches into the segment that replaces a reference; analogous to `Merge`."""

    def __init__(self, files: StreamFiles, log: Log, base_offset: int) -> None:
        """Create the segment's temporary files. Raises DamagedBatch, OffsetOutOfRange, OSError."""
        (self._reference,) = log.read(base_offset, 0, below_start=True)
        self.made: MergedSegment | None = None
        """Size, record count and digests of the new segment, once it is complete and durable."""
        self.records_before = 0
        """Number of records copied so far."""
        self._files = files
        self._staging_id, start = source_of(self._reference)
        self._cursor, self._end = VerifyCursor(start), start + self._reference.span
        self._chain = self._reference.chain
        self._writer = log.new_segment(SegmentName(base_offset, 1))

    def step(self) -> int:
        """Copy the next batches, and return the bytes to charge against the rate limit.

        The last step sets `made`. Raises DamagedBatch; OffsetOutOfRange if the staging stream is
        gone.
        """
        staging_log = self._files.log(self._staging_id)
        if staging_log is None:
            raise OffsetOutOfRange(self._cursor.offset, 0, 0)
        with attributed_to_staging(self._staging_id):
            self._cursor, batches = staging_log.read_verified(
                self._cursor, STEP_BYTES, end=self._end
            )
        rebased = []
        for batch in batches:
            rebased.append(rebase_batch(self._reference, batch, self._chain))
            self._chain = rebased[-1].digest()
        self._writer.append(rebased)
        self.records_before += sum(batch.count for batch in batches)
        if self._cursor.offset == self._end:
            self._writer.finish(self._chain)
            self.made = MergedSegment(
                self._writer.size, self.records_before, self._chain, self._reference.digest()
            )
        return sum(batch.size for batch in batches) // PACE_FACTOR

    def abandon(self) -> None:
        self._writer.abandon()


def build_run(reference: SegmentReference, made: MergedSegment) -> CompactedRun:
    """Return the `CompactedRun` that replaces `reference` with the segment `made`."""
    inputs = [SegmentName(reference.base_offset, 0)]
    return CompactedRun(
        inputs,
        reference.end_offset,
        b"",
        *made,
        reference.base_offset,
        staging_id=reference.staging_id,
    )
