"""Staging streams, which hold records until one command appends them all to a stream.

Large Kafka transactions go through three stages:

- Hold: batches go to a hidden *staging stream*, one per transaction and
  partition.
- Commit: the partition gets a *segment reference* (`storage/batches/segment_reference.py`)
  for each segment of the staging stream.
- Materialize: a segment with the staged batches replaces the reference, as in a compaction.

The restore of a stream (`handlers/restores.py`) goes through the same stages; its publication is
the commit.

The disk, checkpoints, snapshots and repair treat a staging stream like any other. It is deleted
once no open transaction, restore, reference or pending run needs it. Pending runs differ between
nodes, so no decision of apply depends on which staging streams exist.
"""

from __future__ import annotations

from typing import Protocol

from msgspec.structs import replace

from ...storage.batches.codec import CODEC_REFERENCE
from ...storage.batches.segment_reference import reference_body
from ..model.types import StreamConfig
from .batch_writer import BatchWriter
from .commands import AppendBatch
from .compacted_run import CompactedRun
from .disk_backlog import DiskBacklog
from .idempotency_keys import AppendRecord
from .kafka.open_transactions import OpenTransactionTable
from .restores import RestoreTable
from .stream import SEGMENT_BYTES_MAX, SegmentReference, Stream

REFERENCE_BYTES_MIN = 4 << 20
"""Lower bound on a staging stream's segment size: commit time grows with the segment count."""


class State(Protocol):
    """The parts of `ReplicatedState` that staging uses."""

    streams: dict[str, Stream]
    next_stream_id: int
    open_transactions: OpenTransactionTable
    restores: RestoreTable
    writer: BatchWriter
    backlog: DiskBacklog
    changed: set[str]


class StagingStreams:
    """The staging streams of large transactions and of restores."""

    def __init__(self, state: State) -> None:
        self._state = state
        self.by_id: dict[int, Stream] = {}
        self.has_unused = False
        """Whether one may have lost its last user since `drop_unused` ran."""

    def create(self, name: str, config: StreamConfig) -> Stream:
        """Create a staging stream for the partition with this name and these settings."""
        staging_id = self._state.next_stream_id
        self._state.next_stream_id += 1
        wanted = config.get("segment.bytes")
        size = max(wanted, REFERENCE_BYTES_MIN) if isinstance(wanted, int) else SEGMENT_BYTES_MAX
        staging = self.by_id[staging_id] = Stream(
            staging_id, f"{name}#{staging_id}", {"segment.bytes": min(size, SEGMENT_BYTES_MAX)}
        )
        self._state.backlog.created.append(staging)
        return staging

    def write(self, staging_id: int | None, append: AppendBatch, index: int, term: int) -> int:
        """Append a batch to the given staging stream, or to a new one; return its id."""
        if staging_id is None:
            staging_id = self.create(append.stream, self._state.streams[append.stream].config).id
        staging = self.by_id[staging_id]
        self._state.writer.write(staging, append, index, term)
        self._state.changed.discard(staging.name)  # it may match a waiting reader's pattern
        return staging_id

    def add_references(
        self,
        staging_id: int,
        summary: AppendBatch,
        index: int,
        term: int,
        first_number: int | None = None,
    ) -> AppendRecord:
        """Append all records of a staging stream to their stream by reference, without copying.

        With `first_number`, the staged batches keep their order within the entry, from there on.
        """
        stream, written = self._state.streams[summary.stream], []
        for row in self.by_id[staging_id].segments:
            body = reference_body(staging_id, row.base_offset, first_number)
            span = row.end_offset - row.base_offset
            end_offset = stream.next_offset + span
            stream.references.append(
                SegmentReference(stream.next_offset, end_offset, staging_id, row.size_bytes)
            )
            reference = replace(summary, body=body, count=span, codec=CODEC_REFERENCE)
            self._state.writer.seal(stream)
            written.append(self._state.writer.write(stream, reference, index, term))
            if row.holes:
                stream.segments.set_holes(row.holes, row.first_offset)
        self._state.writer.seal(stream)  # only a sealed segment can be replaced
        self._state.backlog.has_unwritten_reference = True
        return replace(written[0], count=summary.count)

    def materialize(self, stream: Stream, run: CompactedRun) -> bool:
        """Replace the stream's oldest segment reference with the segment that `run` describes.

        Return False if the run does not match that reference.
        """
        reference = SegmentReference(
            run.base_offset, run.end_offset, run.staging_id, run.size_bytes
        )
        if stream.references[:1] != [reference] or not stream.segments.replace(run):
            return False
        del stream.references[0]
        self._state.backlog.compactions.append((stream.id, run))
        return True

    def flag_unused(self) -> None:
        self.has_unused = True

    def needed_ids(self) -> set[int]:
        """Return the ids of the staging streams that are still in use.

        Open transactions, restores, segment references and pending compaction runs use them.
        """
        referenced = {
            reference.staging_id
            for stream in self._state.streams.values()
            for reference in stream.references
        }
        return (
            self._state.open_transactions.staging_ids()
            | self._state.restores.staging_ids()
            | referenced
            | {run.staging_id for _, run in self._state.backlog.compactions if run.staging_id}
        )

    def drop_unused(self) -> None:
        """Queue unused staging streams for removal.

        Call it between commands only: a commit drops its transaction before it creates the
        references.
        """
        self.has_unused = False
        needed = self.needed_ids() if self.by_id else set()
        for staging_id in [each for each in self.by_id if each not in needed]:
            self._state.backlog.delete(self.by_id.pop(staging_id))
            self._state.backlog.dropped = True
