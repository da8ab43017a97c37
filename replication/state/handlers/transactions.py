"""Transactions: appends, commits and finished jobs that take effect together."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from msgspec.structs import replace

from ... import levels
from ...errors import Refused
from ...model.types import TransactionReceipt
from ..commands import Transact
from ..duplicates import transaction_receipt
from ..replicated_state import ReplicatedState
from ..transaction_state import TransactionState
from ..transactions import GENERATED_KEY, TransactionTable, TxRecord
from .jobs import finish_jobs

_NO_STAGING: Mapping[str, int] = MappingProxyType({})


def transact(
    state: ReplicatedState,
    command: Transact,
    index: int,
    term: int,
    staging_ids: Mapping[str, int] = _NO_STAGING,
) -> TransactionReceipt | Refused:
    """Apply a transaction atomically.

    For a stream in `staging_ids`, the append has no body: its batches are in that staging
    stream.
    """
    state.groups.advance_clock(state.lease_time(command))
    refusal = state.refusal_of_transaction(command, term)
    if refusal is not None:
        return refusal
    appended = [
        state.staging.add_references(staging_ids[part.stream], part, index, term)
        if part.stream in staging_ids
        else state.writer.write(state.streams[part.stream], part, index, term)
        for part in command.appends
    ]
    committed = [
        state.groups.commit(
            part, state.position_stream(part.stream) or state.streams[part.stream], index, term
        )
        for part in command.commits
    ]
    finish_jobs(state, command.jobs, command.timestamp)
    done = TxRecord.of(command, state.streams, appended, committed, state.log_time, term, index)
    if command.key is not None:
        if state.feature_level >= levels.ADDED_PARTITIONS:
            done = replace(done, counts=tuple(part.count for part in command.appends))
        _table_for(state, command.key).remember(command.key, done)
    if command.producer is not None:
        state.producers.mark_transaction(
            command.producer, TransactionState.COMMITTED, state.log_time
        )
    return transaction_receipt(command, done, state.cluster_id, duplicate=False)


def _table_for(state: ReplicatedState, key: str) -> TransactionTable:
    is_generated = state.feature_level >= levels.GENERATED_KEYS and GENERATED_KEY.match(key)
    return state.generated_transactions if is_generated else state.transactions
