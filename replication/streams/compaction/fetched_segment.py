"""A compacted segment fetched from a peer, when this node cannot produce it itself.

It fetches the segment that the stream's table lists now, not the result of the failed run: the
other nodes may have compacted it again since, and no longer have older generations.
"""

from __future__ import annotations

from cute_logger.storage.compaction.merge import MergedSegment, Run, swap
from cute_logger.storage.segments.store import parse_all
from cute_logger.storage.segments.writer import SegmentWriter

from ...state.segment_table import SegmentRow
from ..disk.stream_files import StreamFiles
from .merging import Outcome, has_merged_segment


class FetchedSegment:
    """A segment that is assembled from copies of its batches. Blocks, on the streams thread."""

    def __init__(self, files: StreamFiles, stream_id: int, row: SegmentRow) -> None:
        self.due_offset = row.base_offset
        self._files = files
        self._stream_id = stream_id
        self._row = row
        self._writer: SegmentWriter | None = None
        self._chain: bytes | None = None
        self._count = 0

    def add(self, data: bytes) -> Outcome:
        """Append a peer's batches, from `due_offset` on, and return the outcome.

        The segment is swapped in once it is complete and verified.
        """
        log = self._files.log_to_change(self._stream_id)
        if log is None:
            return Outcome.DIFFERS
        if has_merged_segment(log, self._row.name):
            self.abandon()
            return Outcome.DONE
        if all(each.next_offset != self._row.end_offset for each in log.sealed_segments()):
            return Outcome.WAITS
        if self._writer is None:
            self._chain = log.chain.at_segment(self._row.base_offset)
            self._writer = log.new_segment(self._row.name)
        batches, _, _ = parse_all(data)
        due_before = self.due_offset
        for batch in batches:
            is_linked = self._chain is None or batch.chain == self._chain
            if batch.base_offset != self.due_offset or not is_linked:
                return Outcome.DIFFERS
            if batch.next_offset > self._row.end_offset:
                return Outcome.DIFFERS
            self._chain, self.due_offset = batch.digest(), batch.next_offset
            self._count += batch.count
            if self.due_offset == self._row.end_offset:
                break
        if self.due_offset == due_before:
            return Outcome.DIFFERS
        self._writer.append([each for each in batches if each.base_offset < self.due_offset])
        if self.due_offset < self._row.end_offset:
            return Outcome.CONTINUES
        assert self._chain is not None
        row = self._row
        made = MergedSegment(self._writer.size, self._count, self._chain, row.bridge)
        if made != (row.size_bytes, row.records, row.digest, row.bridge):
            return Outcome.DIFFERS
        self._writer.finish(self._chain)
        swap(log, Run(row.base_offset, row.end_offset, row.generation), made)
        return Outcome.DONE

    def abandon(self) -> None:
        if self._writer is not None:
            self._writer.abandon()
            self._writer = None
