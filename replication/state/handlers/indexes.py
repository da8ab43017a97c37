"""The definitions of secondary indexes."""

from __future__ import annotations

from ... import levels
from ...errors import Refused, TooManyIndexes, unknown_index, unknown_stream
from ...model.limits import refusal as limit_refusal
from ..commands import CreateIndex, DropIndex
from ..index_definitions import INDEXES_MAX, IndexDefinition, refusal_to_replace
from ..replicated_state import ReplicatedState
from ..stream import Stream


def create_index(
    state: ReplicatedState, command: CreateIndex, index: int, term: int
) -> tuple[IndexDefinition, bool] | Refused:
    """Define a secondary index; return its definition, and whether the name is new."""
    stream = state.streams.get(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    known = stream.indexes.get(command.name)
    if known is not None and (known.kind, known.on) == (command.kind, command.on):
        return known, False
    if state.feature_level >= levels.INDEX_REPLACEMENT and not command.replaces:
        refusal = refusal_to_replace(command.stream, command.name, known, command.on)
        if refusal is not None:
            return refusal
    if known is None and len(stream.indexes) >= INDEXES_MAX:
        refused = limit_refusal(
            "indexes", state.feature_level, {"stream": command.stream}, kind=TooManyIndexes
        )
        refused.facts["field"] = "index"
        return refused
    return define_index(state, stream, command.name, command.kind, command.on), known is None


def define_index(
    state: ReplicatedState, stream: Stream, name: str, kind: str, on: str
) -> IndexDefinition:
    definition = stream.indexes[name] = IndexDefinition(state.next_index_id, kind, on)
    state.next_index_id += 1
    state.index_changes += 1
    return definition


def drop_index(state: ReplicatedState, command: DropIndex, index: int, term: int) -> Refused | None:
    stream = state.streams.get(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    if stream.indexes.pop(command.name, None) is None:
        return unknown_index(command.stream, command.name)
    state.index_changes += 1
    return None
