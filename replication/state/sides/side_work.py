"""Apply's handlers for large Kafka transactions: side streams, and the links to them.

    hold     batches go to a *side stream*: one per transaction and partition, which no name finds
    commit   the partition gets a link (`storage/batches/link.py`) for each segment of the side
    settle   a segment with the side's batches takes the link's place, as in a compaction

To the disk, checkpoints, snapshots and repair a side is a stream like any other. It goes once no
open transaction, link or pending run needs it. Pending runs differ from node to node, so no
decision of apply depends on which sides exist.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from ....storage.batches.codec import CODEC_LINK
from ....storage.batches.link import link_body
from ...types import StreamConfig
from ..commands import AppendBatch
from ..compacted_run import CompactedRun
from ..dedupe import Appended
from ..kafka.held import HeldTable
from ..recent import Recent
from ..stream import SEGMENT_BYTES_MAX, Link, Stream
from ..stream_work import StreamWork

LINK_BYTES_MIN = 4 << 20
"""Least size limit of a side's segments: their number bounds the time that a commit takes."""


class SideWork(StreamWork):
    """The open transactions, and the side streams of the large ones."""

    def __init__(self, recent: Recent, unwritten_bytes_max: int) -> None:
        super().__init__(recent, unwritten_bytes_max)
        self.held = HeldTable(
            self.streams, self.producers, self.rosters, self._write_aside, self._note_unused_sides
        )
        self._has_unused_sides = False

    def write(self, stream: Stream, command: AppendBatch, index: int, term: int) -> Appended:
        raise NotImplementedError

    def load_stream(self, stream: Stream, *, is_side: bool) -> None:
        if is_side:
            self.sides[stream.id] = stream
        else:
            self.streams[stream.name] = stream

    def _write_aside(self, side_id: int | None, append: AppendBatch, index: int, term: int) -> int:
        """Append a batch to a side stream, or to a new one; return the side's id."""
        if side_id is None:
            side_id, self.next_stream_id = self.next_stream_id, self.next_stream_id + 1
            wanted = self.streams[append.stream].number("segment.bytes", SEGMENT_BYTES_MAX)
            size = min(max(wanted, LINK_BYTES_MIN), SEGMENT_BYTES_MAX)
            config: StreamConfig = {"segment.bytes": size}
            self.sides[side_id] = Stream(side_id, f"{append.stream}#{side_id}", config)
            self.created.append(self.sides[side_id])
        self.write(self.sides[side_id], append, index, term)
        self.changed.discard(self.sides[side_id].name)  # it may match a waiting reader's pattern
        return side_id

    def _link(self, side_id: int, summary: AppendBatch, index: int, term: int) -> Appended:
        """Append all records of a side stream to their stream, without moving a byte of them."""
        stream, written = self.streams[summary.stream], []
        for row in self.sides[side_id].segments:
            body = link_body(side_id, row.base_offset)
            end_offset = stream.next_offset + row.count
            stream.links.append(Link(stream.next_offset, end_offset, side_id, row.size_bytes))
            link = replace(summary, body=body, count=row.count, codec=CODEC_LINK)
            self._seal(stream)
            written.append(self.write(stream, link, index, term))
        self._seal(stream)  # only a sealed segment can be replaced
        self.has_unwritten_link = True
        return replace(written[0], count=summary.count)

    def _settle_link(self, stream: Stream, run: CompactedRun) -> bool:
        """Replace the stream's oldest link; return False if the run is not that of this link."""
        link = Link(run.base_offset, run.end_offset, run.side, run.size_bytes)
        if stream.links[:1] != [link] or not stream.segments.replace(run):
            return False
        del stream.links[0]
        self.compactions.append((stream.id, run))
        return True

    # ---- the end of a side

    def _note_unused_sides(self) -> None:
        self._has_unused_sides = True

    def _drop(self, stream: Stream, *, keeps_newest: bool = True) -> None:
        super()._drop(stream, keeps_newest=keeps_newest)
        # A link's segment is never the newest, so `keeps_newest` does not keep it.
        while stream.links and stream.links[0].end_offset <= stream.log_start_offset:
            del stream.links[0]
            self._note_unused_sides()

    def compacted(self, stream_id: int, done: Callable[[CompactedRun], bool]) -> None:
        super().compacted(stream_id, done)
        self.forget_unused_sides()

    def needed_sides(self) -> set[int]:
        """Return the ids of the sides of open transactions, links and pending runs."""
        linked = {link.side for stream in self.streams.values() for link in stream.links}
        return self.held.side_ids() | linked | {run.side for _, run in self.compactions if run.side}

    def forget_unused_sides(self) -> None:
        """Have the side streams removed that nothing needs.

        Call it between commands only: a commit drops its transaction before it makes the links.
        """
        self._has_unused_sides = False
        needed = self.needed_sides() if self.sides else set()
        for side_id in [each for each in self.sides if each not in needed]:
            self._forget_files(self.sides.pop(side_id))
            self.dropped = True
