"""The creation, settings, added partitions and deletion of streams."""

from __future__ import annotations

from ....common.partitions import stored_partition, topic_of
from ... import levels
from ...errors import (
    ConditionFailed,
    InvalidRequest,
    Refused,
    StreamExists,
    StreamImmutable,
    unknown_stream,
)
from ...model.epochs import Epochs, EpochStart
from ...model.partitions import partitions_of, why_not_fewer
from ...model.types import StreamConfig, StreamInfo
from .. import settings as policy
from ..added_partitions import Addition, compaction_refusal, positions_refusal, shared_indexes
from ..commands import AddPartitions, AlterStream, CreateStream, DeleteStream
from ..idle_streams import is_idle
from ..replicated_state import ReplicatedState
from ..stream import Stream, describe
from .indexes import define_index

_STREAM_ROWS = 10
"""Memory of an empty stream, in rows of its segment table."""


def create_stream(
    state: ReplicatedState, command: CreateStream, index: int, term: int
) -> tuple[StreamInfo, bool] | Refused:
    if topic_of(command.name) != command.name:
        return partition_refusal(command.name)
    stream = state.streams.get(command.name)
    if stream is not None:
        mark_used(state, stream)  # an append is likely to follow
        there = len(partitions_of(state.streams, command.name))
        if stream.config == command.config and command.partitions in (None, there):
            return describe(stream), False
        what = "config" if stream.config != command.config else f"number of partitions ({there})"
        return StreamExists(
            f"stream {command.name} exists with a different {what}", stream=command.name
        )
    for number in range(command.partitions or 1):
        init_stream(
            state, stored_partition(command.name, number), command.config, term, command.timestamp
        )
    return describe(state.streams[command.name]), True


def init_stream(
    state: ReplicatedState, name: str, config: StreamConfig, term: int, timestamp: int
) -> None:
    stream = Stream(state.next_stream_id, name, config, state.cluster_id)
    if state.feature_level >= levels.STREAM_EPOCHS:
        stream.epochs = Epochs((EpochStart(term, state.first_epochs.of(name, timestamp), 0),))
    if state.feature_level >= levels.LARGE_RECORDS:
        update_append_limit(state, config)
    state.next_stream_id += 1
    state.load_stream(stream, is_staging=False)
    state.backlog.created.append(stream)
    state.changed.add(name)
    mark_used(state, stream)


def mark_used(state: ReplicatedState, stream: Stream) -> None:
    if state.feature_level >= levels.IDLE_DELETION and policy.DELETE_IDLE in stream.config:
        stream.idle_since = state.log_time


def update_append_limit(state: ReplicatedState, config: StreamConfig) -> None:
    state.append_bytes_max = max(state.append_bytes_max, policy.required_append_bytes(config))


def add_partitions(
    state: ReplicatedState, command: AddPartitions, index: int, term: int
) -> int | Refused:
    """Add partitions to a stream, and return the new total."""
    names = partitions_of(state.streams, command.name)
    if not names:
        return unknown_stream(command.name)
    if command.partitions < len(names):
        detail = why_not_fewer(command.name, len(names), command.partitions)
        return InvalidRequest(detail, field="partitions")
    added_count = command.partitions - len(names)
    if not added_count:
        return command.partitions
    if state.feature_level >= levels.ADDED_PARTITIONS:
        old = [state.streams[name] for name in names]
        refusal = compaction_refusal(old, {}) or positions_refusal(
            command.name, len(state.groups_of_topic(old)), added_count, state.groups
        )
        if refusal is not None:
            return refusal
    extend_topic(state, command, term)
    return command.partitions


def extend_topic(state: ReplicatedState, command: AddPartitions, term: int) -> None:
    """Add the partitions of a command that has passed all checks."""
    names = partitions_of(state.streams, command.name)
    old = [state.streams[name] for name in names]
    numbers = range(len(old), command.partitions)
    added = [stored_partition(command.name, number) for number in numbers]
    for name in added:
        init_stream(state, name, old[0].config, term, command.timestamp)
    if state.feature_level < levels.ADDED_PARTITIONS:
        return
    state.groups.start_at_zero(state.groups_of_topic(old), names, added, command.timestamp)
    for index_name, shared in shared_indexes(old).items():
        for name in added:
            define_index(state, state.streams[name], index_name, shared.kind, shared.on)
    state.additions[command.name] = Addition.of(old, state.log_time)


def delete(state: ReplicatedState, command: DeleteStream, index: int, term: int) -> Refused | None:
    refusal = delete_stream(state, command, index, term)
    if state.feature_level >= levels.PREPARED_TRANSACTIONS:
        state.open_transactions.drop_writes_to_deleted_streams()
    else:
        state.open_transactions.drop_for_stream()
    state.staging.flag_unused()
    return refusal


def delete_stream(
    state: ReplicatedState, command: DeleteStream, index: int, term: int
) -> Refused | None:
    stream = state.streams.get(command.name)
    if stream is None:
        return unknown_stream(command.name)
    if topic_of(command.name) != command.name:
        return partition_refusal(command.name)
    if policy.is_immutable(stream.config):
        return StreamImmutable(f"stream {command.name} is immutable: it cannot be deleted")
    if_idle = command.if_idle and state.feature_level >= levels.IDLE_DELETION
    if if_idle and not is_idle(state, command.name, state.log_time):
        return ConditionFailed(f"stream {command.name} is in use")
    if state.before_removal is not None:
        state.before_removal(stream, command)
    remove_topic(state, command.name, index, term, command.timestamp)
    return None


def remove_topic(state: ReplicatedState, topic: str, index: int, term: int, timestamp: int) -> None:
    """Remove a stream with all its partitions, if there is one."""
    state.additions.pop(topic, None)
    for name in partitions_of(state.streams, topic):
        stream = state.streams.pop(name)
        stream.keys.count_in(None)
        stream.keys.replace_all([])  # readers and their caches may still hold the stream
        state.deleted_rows += _STREAM_ROWS + len(stream.segments)
        if state.feature_level >= levels.STREAM_EPOCHS:
            state.first_epochs.record_deletion(name, stream.epochs.of(term), timestamp)
        if state.feature_level >= levels.GLOBAL_ORDER:
            by_prefix = state.feature_level >= levels.IDLE_DELETION
            state.removals.record_deletion(stream, index, by_prefix=by_prefix)
        state.producers.forget_stream(stream.id)
        state.groups.forget_stream(stream.name)
        state.letter_marks.pop(stream.name, None)
        state.backlog.delete(stream)
        state.backlog.deleted_by_command.add(stream.id)
        state.deleted.add(stream.name)
        state.index_changes += 1
        state.changed.add(stream.name)


def alter_stream(
    state: ReplicatedState, command: AlterStream, index: int, term: int
) -> StreamInfo | Refused:
    stream = state.streams.get(command.name)
    if stream is None:
        return unknown_stream(command.name)
    if topic_of(command.name) != command.name:
        return partition_refusal(command.name)
    if (refusal := settings_refusal(stream, command.changes)) is not None:
        return refusal
    for name in partitions_of(state.streams, command.name):
        state.streams[name].alter(
            command.changes,
            state.log_time,
            remembers=state.feature_level >= levels.FIRST_SETTINGS,
        )
        mark_used(state, state.streams[name])
    if policy.has_free_keys(stream.config):
        state.groups.jobs.end_order(command.name)
    if state.feature_level >= levels.LARGE_RECORDS:
        update_append_limit(state, stream.config)
    return describe(stream)


def settings_refusal(stream: Stream, changes: StreamConfig) -> Refused | None:
    """Return the refusal of `changes` to a stream's settings; None if they are allowed."""
    kept = policy.forbidden_change(stream.config, changes)
    if kept is not None:
        detail = f"stream {stream.name} is immutable: {kept} cannot be changed"
        return StreamImmutable(detail, field=f"config.{kept}")
    wrong = policy.conflicting_setting({**stream.config, **changes})
    if wrong is not None:
        return InvalidRequest(f"{wrong[0]}: {wrong[1]}", field=f"config.{wrong[0]}")
    return None


def partition_refusal(name: str) -> InvalidRequest:
    base = topic_of(name)
    detail = f"{name} is a partition: create, alter or delete its stream {base} instead"
    return InvalidRequest(detail, field="stream")
