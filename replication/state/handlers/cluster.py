"""The cluster's id, log time and feature level."""

from __future__ import annotations

from ... import levels
from ...model.epochs import Epochs, EpochStart
from ..commands import AbandonCluster, InitCluster, RaiseLevel, Tick
from ..replicated_state import ReplicatedState
from ..tombstones import begin_lost_tombstones
from .streams import update_append_limit


def init_cluster(state: ReplicatedState, command: InitCluster, index: int, term: int) -> str:
    if state.cluster_id is None:
        state.cluster_id = command.cluster_id
        for stream in state.streams.values():
            stream.set_cluster(command.cluster_id)
    return state.cluster_id


def abandon_cluster(state: ReplicatedState, command: AbandonCluster, index: int, term: int) -> None:
    if command.cluster_id not in state.abandoned:
        state.abandoned.append(command.cluster_id)
        if command.forks:
            state.fork(index, term, command.timestamp)


def tick(state: ReplicatedState, command: Tick, index: int, term: int) -> None:
    state.log_time = max(state.log_time, command.timestamp)
    if state.log_time >= state.open_transactions.due_at:
        state.open_transactions.expire(state.log_time)
    if state.restores.by_name:
        state.restores.expire(state.log_time)


def _begin_log_time(state: ReplicatedState, now: int) -> None:
    """Start log time at `now`, when the feature level is raised above 1.

    Stored times later than `now` came from a fast clock; they are clamped so that they expire.
    """
    state.log_time = now
    state.producers.clamp_times(now)
    state.transactions.clamp_times(now)
    for stream in state.streams.values():
        stream.clamp_times(now)
        if stream.log_start_offset == stream.next_offset:
            # Level 1 keeps the newest segment even if all its records are trimmed.
            state.writer.drop_trimmed_segments(stream, keeps_newest=False)
            state.backlog.trim(stream)


def raise_level(state: ReplicatedState, command: RaiseLevel, index: int, term: int) -> int:
    if state.feature_level < levels.LOG_TIME <= command.level:
        _begin_log_time(state, command.timestamp)
    if state.feature_level < levels.STREAM_EPOCHS <= command.level:
        _upgrade_streams(state, command.timestamp)
    if state.feature_level < levels.GLOBAL_ORDER <= command.level:
        # after this entry's batches from below the level, which are numbered 0
        state.writer.batch_number = 1
        state.fill_missing_indexes(index)
    if state.feature_level < levels.KEPT_TOMBSTONES <= command.level:
        for stream in state.streams.values():  # earlier removals were not recorded
            stream.lost_tombstones_end = stream.tombstones_below(state.log_time)
    if state.feature_level < levels.ONE_LOG <= command.level:
        for stream in state.streams.values():
            begin_lost_tombstones(stream, index)
    state.set_feature_level(max(state.feature_level, command.level))
    return state.feature_level


def _upgrade_streams(state: ReplicatedState, timestamp: int) -> None:
    """Initialize the stream state that feature level 6 needs."""
    for name, stream in state.streams.items():
        update_append_limit(state, stream.config)
        # Only at level 5 can Kafka clients have committed epochs, which must be preserved.
        if state.feature_level < levels.KAFKA:
            stream.epochs = Epochs((EpochStart(0, state.first_epochs.of(name, timestamp), 0),))
