"""The rule by which the setting `delete.idle.ms` deletes a stream.

The leader proposes the deletion, and apply checks the rule again. So whatever is committed in
between, such as an append, keeps the stream.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from .. import levels
from ..model.partitions import partitions_of
from .groups import GroupTable
from .kafka.group_metadata import GroupMetadataTable
from .kafka.open_transactions import OpenTransactionTable
from .settings import DELETE_IDLE, is_immutable
from .stream import Stream


class State(Protocol):
    """The parts of `StateMachine` that the rule reads."""

    feature_level: int
    streams: dict[str, Stream]
    groups: GroupTable
    group_metadata: GroupMetadataTable
    open_transactions: OpenTransactionTable


def due_deletions(machine: State, now_ms: int) -> Iterator[str]:
    """Yield the names of the streams that are idle at log time `now_ms`."""
    for name, stream in machine.streams.items():
        is_candidate = (
            stream.log_start_offset == stream.next_offset and DELETE_IDLE in stream.config
        )
        if is_candidate and "@" not in name and is_idle(machine, name, now_ms):
            yield name


def next_deletion(machine: State) -> float:
    """Return a log time before which no stream becomes idle by time alone; it may be past."""
    times = (
        stream.idle_since + idle_ms
        for stream in machine.streams.values()
        if stream.log_start_offset == stream.next_offset
        and (idle_ms := stream.number(DELETE_IDLE)) >= 0
    )
    return min(times, default=float("inf"))


def is_idle(machine: State, name: str, now_ms: int) -> bool:
    """Return whether the stream and its partitions can be deleted at log time `now_ms`."""
    first = machine.streams[name]
    if machine.feature_level < levels.IDLE_DELETION or not _is_expired(first, now_ms):
        return False
    partitions = [machine.streams[each] for each in partitions_of(machine.streams, name)]
    if any(not _is_expired(each, now_ms) or _is_read(machine, each, now_ms) for each in partitions):
        return False
    names = {each.name for each in partitions}
    transactions = machine.open_transactions.by_producer.values()
    return all(names.isdisjoint(each.streams()) for each in transactions)


def _is_expired(stream: Stream, now_ms: int) -> bool:
    """Return whether the stream has been empty for long enough, and no retry can be expected."""
    return (
        stream.log_start_offset == stream.next_offset
        and 0 <= stream.number(DELETE_IDLE) <= now_ms - stream.idle_since
        and not is_immutable(stream.config)
        and not stream.keys.has_any(now_ms)
    )


def _is_read(machine: State, stream: Stream, now_ms: int) -> bool:
    """Return whether a group reads the stream, or has yet to learn of records that it missed."""
    groups = machine.groups
    for group in groups.position_table.groups_in(stream.name):
        position = groups.find(group, stream.name)
        assert position is not None
        if (
            (position.lease is not None and groups.left_ms(position.lease, groups.since_ms(now_ms)))
            or (position.offset is not None and position.offset < stream.next_offset)
            or groups.jobs.find(group, stream.name) is not None
            or machine.group_metadata.has_members(group)
        ):
            return True
    return False
