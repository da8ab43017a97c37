"""Deliberate bugs in large Kafka transactions: side streams, links and their settling."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from cute_logger.replication.state import recent, sections
from cute_logger.replication.state.kafka.held import HeldTable
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.segment_table import Segments
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.disk import stream_files
from support.mutations.registry import mutation


@mutation("a commit links only the first segment of a side", "StateMachine._link", "calm")
def _(patch: pytest.MonkeyPatch) -> None:
    original = StateMachine._link

    def link(self: StateMachine, side_id: int, *rest: Any) -> Any:
        side = self.sides[side_id]
        whole, side.segments = side.segments, Segments(side.segments.rows()[:1])
        try:
            return original(self, side_id, *rest)
        finally:
            side.segments = whole

    patch.setattr(StateMachine, "_link", link)


@mutation("a reader gets a link from memory", "Recent.newest", "calm")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(recent, "is_link", lambda batch: False)


@mutation("every link leads to the beginning of its side", "StreamFiles._read_linked", "calm")
def _(patch: pytest.MonkeyPatch) -> None:
    original = stream_files.source_of
    patch.setattr(stream_files, "source_of", lambda link: (original(link)[0], 0))


@mutation("compaction goes beyond a link", "Stream.settled_until", "calm", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Stream, "settled_until", property(lambda self: self.next_offset))


@mutation("a side goes before this node has settled it", "StateMachine.needed_sides", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    def needed(self: StateMachine) -> set[int]:
        linked = {link.side for stream in self.streams.values() for link in stream.links}
        return self.held.side_ids() | linked

    patch.setattr(StateMachine, "needed_sides", needed)


@mutation("links are not in the checkpoint", "sections._stream_row", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    original = sections._stream_row
    patch.setattr(sections, "_stream_row", lambda *a, **k: replace(original(*a, **k), links=[]))


@mutation("a checkpoint forgets a transaction's sides", "HeldTable.dump", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    original = HeldTable.dump
    patch.setattr(HeldTable, "dump", lambda self: [replace(h, asides={}) for h in original(self)])
