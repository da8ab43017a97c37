"""Restores of streams: pieces go to staging streams, and one command publishes them all."""

from __future__ import annotations

from ....common.partitions import topic_of
from ....storage.batches.batch import Batch, build_batch
from ...errors import InvalidRequest, Refused, Throttled
from ...model.restores import PartitionOutline, RestoreProgress, SavedBatch
from ...model.types import StreamInfo
from ..batch_writer import BuiltBatches
from ..commands import AppendBatch, BeginRestore, DiscardRestore, PublishRestore, StagePiece
from ..replicated_state import ReplicatedState
from ..restore_target import target_refusal
from ..restores import BATCHES_MAX, Restore, StagedPartition, outline_refusal, restored_stream
from ..stream import Stream, describe
from .indexes import define_index
from .streams import init_stream, partition_refusal, remove_topic, update_append_limit

STAGING_BYTES_MAX = 1 << 30
"""Size at which a restore begins another staging stream. Each stays until all of it is copied."""


def begin_restore(
    state: ReplicatedState, command: BeginRestore, index: int, term: int
) -> RestoreProgress | Refused:
    name, outline = command.name, command.outline
    if topic_of(name) != name:
        return partition_refusal(name)
    if restored_stream(state.streams, name, outline.source) is not None:
        return RestoreProgress(True, [each.end for each in outline.partitions])
    refusal = outline_refusal(outline)
    refusal = refusal or target_refusal(state, name, outline.config, state.log_time)
    if refusal is not None:
        return refusal
    restore = state.restores.begin(command, state.log_time)
    return RestoreProgress(False, [each.end for each in restore.row.staged])


def stage_piece(
    state: ReplicatedState, command: StagePiece, index: int, term: int
) -> Refused | None:
    restore, piece = state.restores.find(command.name, command.run), command.piece
    if isinstance(restore, Refused):
        return restore
    row = restore.row
    if command.sequence < row.piece_count:
        return None  # a duplicate
    if command.sequence > row.piece_count:
        detail = f"expected piece {row.piece_count}, got {command.sequence}"
        return InvalidRequest(detail, field="sequence")
    if row.batch_count + len(piece.batches) > BATCHES_MAX:
        return InvalidRequest(f"expected at most {BATCHES_MAX} batches", field="batches")
    if (refusal := restore.refusal_of(piece)) is not None:
        return refusal
    row.piece_count += 1
    row.used_at = state.log_time
    update_append_limit(state, {"max.message.bytes": piece.next_batch_bytes})
    for batch in piece.batches:
        _stage_saved_batch(state, restore, batch, index, term, command.timestamp)
    state.groups.advance_clock(state.log_time)
    restore.add_tables(piece, index, term, wall_ms=command.timestamp, now=state.groups.time_ms)
    return None


def _stage_saved_batch(
    state: ReplicatedState,
    restore: Restore,
    saved: SavedBatch,
    index: int,
    term: int,
    timestamp: int,
) -> None:
    """Append a batch to its partition's last staging stream, numbered within the restore."""
    row = restore.row
    staged = row.staged[saved.partition]
    ids = staged.staging_ids
    if not ids or state.staging_streams[ids[-1]].size_bytes >= STAGING_BYTES_MAX:
        staging = state.staging.create(restore.names[saved.partition], row.outline.config)
        _begin_at(state, staging, saved.base_offset)
        ids += (staging.id,)
    staging = state.staging_streams[ids[-1]]
    batch = build_batch(
        saved.body,
        count=saved.count,
        span=saved.span,
        base_offset=saved.base_offset,
        timestamp=timestamp,
        max_timestamp=max(timestamp, saved.max_timestamp),
        term=term,
        index=index,
        chain=staging.chain,
        codec=saved.codec,
        number=row.batch_count,
    )
    staging.next_offset, staging.chain = batch.next_offset, batch.digest()
    _store_restored(state, staging, batch, saved.first_offset)
    row.batch_count += 1
    max_timestamp = max(staged.max_timestamp, batch.max_timestamp)
    row.staged[saved.partition] = StagedPartition(batch.next_offset, ids, max_timestamp)


def _store_restored(
    state: ReplicatedState, staging: Stream, batch: Batch, first_offset: int
) -> None:
    """Store a batch that may have holes, and keep its segment's count of records exact."""
    before = staging.segments.newest()
    state.writer.store(BuiltBatches(staging, state.log_time, batch.index, [batch]))
    state.changed.discard(staging.name)
    holes = batch.span - batch.count
    if before is not None and staging.segments.base_of(batch.base_offset) == before.base_offset:
        holes += before.holes
        first_offset = before.first_offset if before.count else first_offset
    staging.segments.set_holes(holes, first_offset)


def _begin_at(state: ReplicatedState, stream: Stream, offset: int) -> None:
    """Let a stream that this command has created begin at `offset`."""
    stream.log_start_offset = stream.next_offset = offset
    state.backlog.begin_at_start(stream)


def publish_restore(
    state: ReplicatedState, command: PublishRestore, index: int, term: int
) -> tuple[StreamInfo, bool] | Refused:
    """Make a restore a stream; return its description, and False for a duplicate."""
    name = command.name
    if (stream := restored_stream(state.streams, name, command.source)) is not None:
        return describe(stream), False
    restore = state.restores.find(name, command.run)
    if isinstance(restore, Refused):
        return restore
    refusal = restore.incomplete_refusal(command.piece_count)
    refusal = refusal or target_refusal(state, name, restore.row.outline.config, state.log_time)
    if refusal is not None:
        return refusal
    first_number, batch_count = state.writer.batch_number, restore.row.batch_count
    if first_number and first_number + batch_count > BATCHES_MAX:
        return Throttled("the restore's batches do not fit in this entry")
    remove_topic(state, name, index, term, command.timestamp)
    for number, partition in enumerate(restore.row.outline.partitions):
        stream = _create_restored(state, restore, number, partition, command, index, term)
        staged = restore.row.staged[number]
        summary = AppendBatch(
            stream.name,
            b"",
            1,
            0,
            command.timestamp,
            staged.max_timestamp,
            None,
            None,
            None,
            b"",
        )
        for staging_id in staged.staging_ids:
            state.staging.add_references(staging_id, summary, index, term, first_number)
    state.writer.batch_number = first_number + batch_count
    restore.publish_groups(state.groups, command.timestamp)
    state.letter_marks |= restore.marks
    if (addition := restore.addition()) is not None:
        state.additions[name] = addition
    state.restores.drop(name)
    return describe(state.streams[name]), True


def _create_restored(
    state: ReplicatedState,
    restore: Restore,
    number: int,
    saved: PartitionOutline,
    command: PublishRestore,
    index: int,
    term: int,
) -> Stream:
    """Create a restore's partition `number`, with all but its records and groups."""
    name, outline = restore.names[number], restore.row.outline
    init_stream(state, name, outline.config, term, command.timestamp)
    stream = state.streams[name]
    _begin_at(state, stream, saved.start)
    stream.restored_from, stream.first_config = outline.source, outline.first_config
    stream.first_index = index if saved.end else 0
    stream.lost_tombstones_end = min(saved.tombstones_from, saved.end)
    if saved.trimmed_until is not None:
        state.removals.record_restore(stream, index, saved.trimmed_until)
    for each in saved.indexes:
        define_index(state, stream, each.name, each.kind, each.on)
    restore.publish_keys(number, stream, state.log_time)
    return stream


def discard_restore(state: ReplicatedState, command: DiscardRestore, index: int, term: int) -> None:
    if isinstance(state.restores.find(command.name, command.run), Restore):
        state.restores.drop(command.name)
