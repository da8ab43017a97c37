"""The registration of producers, and their Kafka transactions."""

from __future__ import annotations

from msgspec.structs import replace

from ... import levels
from ...errors import Refused
from ...model.kafka_ids import kafka_base
from ...model.lost_transactions import LossReason
from ...model.types import TransactionReceipt
from ..commands import (
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    MarkTransaction,
    RefuseParts,
    RegisterProducer,
)
from ..kafka.transaction import Commit
from ..producers import KAFKA_EPOCH_MAX
from ..replicated_state import ReplicatedState
from ..transaction_state import TransactionState
from .transactions import transact


def register_producer(
    state: ReplicatedState, command: RegisterProducer, index: int, term: int
) -> tuple[int, int] | Refused:
    if state.feature_level < levels.KAFKA:
        return state.producers.register(command.name, state.log_time)
    base = (
        kafka_base(state.cluster_id)
        if command.is_kafka and state.feature_level >= levels.KAFKA_PRODUCER_IDS
        else 0
    )
    holder = state.producers.register(
        command.name, state.log_time, command.held, epoch_max=KAFKA_EPOCH_MAX, base=base
    )
    if state.feature_level >= levels.KAFKA_TRANSACTIONS and not isinstance(holder, Refused):
        producer = state.producers[holder[0]]
        producer.timeout_ms = command.transaction_ms
        if producer.transaction is TransactionState.NONE:  # otherwise this is a retry
            state.open_transactions.drop_for_producer(holder[0])
    return holder


def mark_transaction(
    state: ReplicatedState, command: MarkTransaction, index: int, term: int
) -> Refused | None:
    marked = TransactionState.OPEN if command.is_open else TransactionState.ABORTED
    return state.producers.mark_transaction(command.producer, marked, state.log_time)


def hold_batch(state: ReplicatedState, command: HoldBatch, index: int, term: int) -> Refused | None:
    return state.open_transactions.hold_batch(command, index, term, state.log_time)


def hold_offsets(
    state: ReplicatedState, command: HoldOffsets, index: int, term: int
) -> Refused | None:
    return state.open_transactions.hold_offsets(command, state.log_time, state.feature_level)


def refuse_parts(state: ReplicatedState, command: RefuseParts, index: int, term: int) -> None:
    state.open_transactions.refuse(command, state.log_time)


def end_transaction(
    state: ReplicatedState, command: EndTransaction, index: int, term: int
) -> TransactionReceipt | Refused | None:
    ended = state.open_transactions.end(command, index, state.log_time)
    if not isinstance(ended, Commit):
        return ended
    commit = ended.command
    if state.feature_level >= levels.PREPARED_TRANSACTIONS:
        # Each batch has passed the settings that applied when it was acknowledged.
        appends = [replace(each, record_bytes_max=0, keyless=0) for each in commit.appends]
        commit = replace(commit, appends=appends)
    result = transact(state, commit, index, term, ended.staging_ids)
    if isinstance(result, Refused):
        losses = state.open_transactions.losses
        losses.report(ended.transaction, LossReason.COMMIT_REFUSED, result.detail)
    return result
