"""Deliberate bugs in large Kafka transactions: staging, segment references and materialization."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from cute_logger.replication.state import batch_cache, sections
from cute_logger.replication.state.kafka.open_transactions import OpenTransactionTable
from cute_logger.replication.state.segment_table import Segments
from cute_logger.replication.state.staging import StagingStreams
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.disk import stream_files
from cute_logger.storage.compaction import planner
from support.mutations.registry import mutation


@mutation(
    "a commit links only the first segment of a side", "StagingStreams.add_references", "calm"
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = StagingStreams.add_references

    def reference(self: StagingStreams, staging_id: int, *rest: Any) -> Any:
        side = self.by_id[staging_id]
        whole, side.segments = side.segments, Segments(side.segments.rows()[:1])
        try:
            return original(self, staging_id, *rest)
        finally:
            side.segments = whole

    patch.setattr(StagingStreams, "add_references", reference)


@mutation("a reader gets a link from memory", "BatchCache.newest", "calm")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(batch_cache, "is_reference", lambda batch: False)


@mutation(
    "every link leads to the beginning of its side", "StreamFiles._read_referenced_batches", "calm"
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = stream_files.source_of
    patch.setattr(stream_files, "source_of", lambda reference: (original(reference)[0], 0))


@mutation("compaction goes beyond a link", "Stream.materialized_until", "calm", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Stream, "materialized_until", property(lambda self: self.next_offset))
    patch.setattr(planner, "is_reference", lambda batch: False)  # or the scan abandons the pass


@mutation("a side goes before this node has settled it", "StagingStreams.needed_ids", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    def needed(self: StagingStreams) -> set[int]:
        linked = {
            reference.staging_id
            for stream in self._state.streams.values()
            for reference in stream.references
        }
        return self._state.open_transactions.staging_ids() | linked

    patch.setattr(StagingStreams, "needed_ids", needed)


@mutation("links are not in the checkpoint", "sections._stream_row", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    original = sections._stream_row
    patch.setattr(
        sections, "_stream_row", lambda *a, **k: replace(original(*a, **k), references=[])
    )


@mutation("a checkpoint forgets a transaction's sides", "OpenTransactionTable.dump", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    original = OpenTransactionTable.dump
    patch.setattr(
        OpenTransactionTable, "dump", lambda self: [replace(h, staged={}) for h in original(self)]
    )
