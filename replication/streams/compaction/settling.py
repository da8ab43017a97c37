"""Settles links: copies a side's batches into a segment that takes the link's place.

It goes the way of a compaction that keeps every record, and decodes none. Everything but
`due_link` blocks and runs on the streams thread, a short step at a time.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from cute_logger.storage.batches.link import in_place_of, source_of
from cute_logger.storage.compaction.merge import Made
from cute_logger.storage.errors import OffsetOutOfRange
from cute_logger.storage.log.log import Log
from cute_logger.storage.log.verify import VerifyCursor, read_verified
from cute_logger.storage.segments.names import SegmentName

from ...state.compacted_run import CompactedRun
from ...state.stream import Link, Stream
from ..disk.stream_files import StreamFiles, blaming_side

STEP_BYTES = 1 << 20
PACE_FACTOR = 8
"""Settling's pace as a multiple of `compaction_bytes_per_s`: it decodes nothing."""
ROOM_FACTOR = 2
"""Free room that settling needs, in sizes of the link: one for its copy, as much for the log."""


class NoRoom(NamedTuple):
    """A link that waits for room on this node's disk."""

    stream: str
    needed_bytes: int
    free_bytes: int
    holds_up_apply: bool
    """True if so many runs wait behind it that this node applies nothing."""


class DueLink(NamedTuple):
    name: str
    stream_id: int
    link: Link


def due_link(streams: Iterable[Stream], last_id: int) -> DueLink | None:
    """Return the oldest link, if possible of another stream than the one tried last.

    So a link that cannot be settled does not block those of other streams.
    """
    due = (DueLink(each.name, each.id, each.links[0]) for each in streams if each.links)
    return min(due, key=lambda each: (each.stream_id == last_id, each.link.side), default=None)


class Move:
    """The making of one link's segment; it stands in for a `Merge`."""

    def __init__(self, files: StreamFiles, log: Log, base_offset: int) -> None:
        """Create the segment's temporary files. Raises DamagedBatch, OffsetOutOfRange, OSError."""
        (self._link,) = log.read(base_offset, 0, below_start=True)
        self.made: Made | None = None
        """The result, once everything is written and durable."""
        self.records_before = self._link.span
        self._files = files
        self._side, start = source_of(self._link)
        self._cursor, self._end = VerifyCursor(start), start + self._link.span
        self._chain = self._link.chain
        self._writer = log.new_segment(SegmentName(base_offset, 1))

    def step(self) -> int:
        """Copy the next batches, and return the bytes to charge to the compactor's pace.

        The last step sets `made`. Raises DamagedBatch, OffsetOutOfRange if the side is gone.
        """
        side = self._files.log(self._side)
        if side is None:
            raise OffsetOutOfRange(self._cursor.offset, 0, 0)
        with blaming_side(self._side):
            self._cursor, batches = read_verified(side, self._cursor, STEP_BYTES, end=self._end)
        placed = []
        for batch in batches:
            placed.append(in_place_of(self._link, batch, self._chain))
            self._chain = placed[-1].digest()
        self._writer.append(placed)
        if self._cursor.offset == self._end:
            self._writer.finish(self._chain)
            self.made = Made(self._writer.size, self._link.span, self._chain, self._link.digest())
        return sum(batch.size for batch in batches) // PACE_FACTOR

    def abandon(self) -> None:
        self._writer.abandon()


def run_for(link: Link, made: Made) -> CompactedRun:
    """Return the run that puts the leader's segment in the link's place."""
    inputs = [SegmentName(link.base_offset, 0)]
    return CompactedRun(inputs, link.end_offset, b"", *made, link.base_offset, side=link.side)
