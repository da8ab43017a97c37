"""Appends, and the expiry of idempotency keys."""

from __future__ import annotations

from ...errors import Refused, unknown_stream
from ...model.types import Receipt
from ..commands import AppendBatch, ExpireKeys, RecordAction
from ..duplicates import receipt
from ..replicated_state import ReplicatedState
from .streams import init_stream


def append(
    state: ReplicatedState, command: AppendBatch, index: int, term: int
) -> Receipt | Refused:
    stream = state.streams.get(command.stream)
    if stream is None:
        return unknown_stream(command.stream)
    refusal = stream.refusal_of(command, stream.next_offset)
    if refusal is not None:
        return refusal
    appended = state.writer.build(stream, command, index, term)
    if command.key is not None:
        stream.keys.remember(command.key, appended, state.log_time)
    return receipt(stream.name, stream.identity, appended, duplicate=False)


def record_action(
    state: ReplicatedState, command: RecordAction, index: int, term: int
) -> Receipt | Refused:
    if command.stream not in state.streams:
        init_stream(state, command.stream, command.config, term, command.timestamp)
    return append(state, command, index, term)


def expire_keys(state: ReplicatedState, command: ExpireKeys, index: int, term: int) -> None:
    for table in state.transaction_tables:
        table.expire(state.log_time)
    for name in command.streams:
        if name in state.streams:
            state.streams[name].keys.expire(state.log_time)
