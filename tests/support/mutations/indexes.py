"""Bugs in secondary indexes and searches."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.state import sections as snapshot
from cute_logger.replication.state.commands import CreateIndex
from cute_logger.replication.state.handlers import indexes
from cute_logger.replication.state.index_definitions import IndexDefinition
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.streams.search.search import Search
from cute_logger.storage.indexes.segment_filter import SegmentFilter
from cute_logger.storage.indexes.value_tree import ValueIndex

from .registry import mutation


@mutation("a search does not look at what the index lacks", "Search._scan", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    async def scan(self: Search, offsets: range) -> range:
        return range(0)

    patch.setattr(Search, "_scan", scan)


@mutation("an index covers more than is in it", "ValueIndex.add", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    original = ValueIndex.add

    def add(self: ValueIndex, entries: list[bytes], through: int, witness: Any) -> None:
        original(self, entries[1:], through, witness)

    patch.setattr(ValueIndex, "add", add)


@mutation(
    "an index keeps its number under another definition",
    "indexes.create_index",
    "calm",
)
def _(patch: pytest.MonkeyPatch) -> None:
    original = indexes.create_index

    def create(self: StateMachine, command: CreateIndex, index: int, term: int) -> Any:
        stream = self.streams.get(command.stream)
        known = stream.indexes.get(command.name) if stream is not None else None
        made = original(self, command, index, term)
        if stream is not None and known is not None:
            kept = IndexDefinition(known.id, command.kind, command.on)
            stream.indexes[command.name] = kept
        return made

    patch.setitem(StateMachine._HANDLERS, CreateIndex, create)


@mutation("indexes are not in the checkpoint", "snapshot.IndexRows", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(snapshot, "_load_indexes", lambda machine, indexes: None)


@mutation("a filter denies what is there", "SegmentFilter.add", "crashes")
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SegmentFilter, "add", lambda self, values: None)
