"""Changes to a stream's segments: trims, their ends, and compaction."""

from __future__ import annotations

from ... import levels
from ...errors import BeyondHighWatermark, Refused, StreamImmutable, unknown_stream
from .. import settings as policy
from ..commands import CompactStream, EndSegment, TrimStream
from ..jobs import jobs_wake_key
from ..replicated_state import ReplicatedState
from ..tombstones import index_cleanings, record_lost_tombstone, record_removal
from .streams import mark_used


def trim_stream(
    state: ReplicatedState, command: TrimStream, index: int, term: int
) -> int | Refused:
    stream = state.streams.get(command.name)
    if stream is None or command.stream_id not in (None, stream.id):
        return unknown_stream(command.name)
    if policy.is_immutable(stream.config) and command.before > stream.log_start_offset:
        return StreamImmutable(f"stream {command.name} is immutable: it cannot be trimmed")
    if command.before > stream.next_offset:
        return BeyondHighWatermark(
            f"offset {command.before} does not exist yet",
            log_start_offset=stream.log_start_offset,
            high_watermark=stream.next_offset,
        )
    if command.before > stream.log_start_offset:
        if state.before_removal is not None:
            state.before_removal(stream, command)
        if state.feature_level >= levels.GLOBAL_ORDER:
            until = command.trimmed_until if state.feature_level >= levels.TRIM_TIMES else None
            state.removals.record_trim(stream, command.before, index, until)
        for group in state.groups.record_trim(stream, command.before):
            state.changed.add(jobs_wake_key(group, stream.name))
        stream.log_start_offset = command.before
        if stream.name in state.letter_marks:
            state.letter_marks[stream.name].drop_below(command.before)
        mark_used(state, stream)
        state.writer.drop_trimmed_segments(
            stream, keeps_newest=state.feature_level < levels.EMPTY_STREAMS
        )
        state.backlog.trim(stream)
    return stream.log_start_offset


def end_segment(state: ReplicatedState, command: EndSegment, index: int, term: int) -> bool:
    stream = state.streams.get(command.name)
    if stream is None or not stream.end_segment(command.stream_id, command.end_offset):
        return False
    state.backlog.end_segment(stream)
    return True


def compact(
    state: ReplicatedState, command: CompactStream, index: int, term: int
) -> bool | Refused:
    """Apply a compaction run; return False if its inputs changed since it was planned."""
    stream = state.streams.get(command.name)
    if stream is None or command.stream_id != stream.id:
        return unknown_stream(command.name)
    if command.run is not None and command.run.staging_id:
        return state.staging.materialize(stream, command.run)
    if not policy.has_compact_policy(stream.config) or policy.is_immutable(stream.config):
        return False
    waits = state.feature_level >= levels.KEPT_TOMBSTONES
    tells_cursors = state.feature_level >= levels.ONE_LOG
    if command.run is not None:
        if command.run.end_offset > stream.materialized_until:
            return False
        if not stream.segments.replace(command.run):
            return False
        state.backlog.add_run_of_pass(stream, command.run)
        state.writer.drop_trimmed_segments(stream)
        if tells_cursors and command.run.last_tombstone is not None:
            record_lost_tombstone(stream, *command.run.last_tombstone, index)
        if waits and command.run.last_tombstone is not None:
            record_removal(stream, state.groups, *command.run.last_tombstone, state.log_time)
    if command.cleaned_until > stream.cleaned_until:
        state.backlog.end_pass(stream)
    stream.mark_cleaned(command.cleaned_until, state.log_time, waits=waits)
    if tells_cursors:
        index_cleanings(stream, index)
    return True
