"""The rule by which the setting `delete.idle.ms` deletes a stream.

The leader proposes the deletion, and apply checks the rule again. So whatever is committed in
between, such as an append, keeps the stream. The leader's own conditions are stricter: see
`engine/upkeep/idle_deletions.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol

from ...common.partitions import is_bare, topic_of
from .. import levels
from ..model.partitions import partitions_of
from .groups import GroupTable
from .kafka.group_metadata import GroupMetadataTable
from .kafka.open_transactions import OpenTransactionTable
from .settings import DELETE_IDLE, is_immutable
from .stream import Stream


class State(Protocol):
    """The parts of `ReplicatedState` that the rule reads."""

    feature_level: int
    streams: dict[str, Stream]
    groups: GroupTable
    group_metadata: GroupMetadataTable
    open_transactions: OpenTransactionTable


def is_deletion_candidate(stream: Stream) -> bool:
    """Return whether this is the first partition of a stream that has the setting, and is empty."""
    return (
        stream.log_start_offset == stream.next_offset
        and is_bare(stream.name)
        and stream.number(DELETE_IDLE) >= 0
    )


def due_deletions(machine: State, now_ms: int) -> Iterator[str]:
    """Yield the names of the streams whose deletion apply would accept at log time `now_ms`."""
    candidates = filter(is_deletion_candidate, machine.streams.values())
    return (stream.name for stream in candidates if is_idle(machine, stream.name, now_ms))


def streams_in_use(machine: State, streams: Iterable[Stream], now_ms: int) -> set[str]:
    """Return the names of those `streams` that have a running consumer or an open transaction."""
    names, groups = {each.name for each in streams}, machine.groups
    if not names:
        return names
    transactions = machine.open_transactions.by_producer.values()
    used = {topic_of(name) for each in transactions for name in each.streams()}
    for name in names - used:
        if any(
            _is_group_active(machine, group, partition, now_ms)
            for partition in partitions_of(machine.streams, name)
            for group in groups.position_table.groups_in(partition)
        ):
            used.add(name)
    return used & names


def is_idle(machine: State, name: str, now_ms: int) -> bool:
    """Return whether the stream and its partitions can be deleted at log time `now_ms`."""
    first = machine.streams[name]
    if machine.feature_level < levels.IDLE_DELETION or not _is_expired(first, now_ms):
        return False
    partitions = [machine.streams[each] for each in partitions_of(machine.streams, name)]
    if any(
        not _is_expired(each, now_ms) or _has_readers(machine, each, now_ms) for each in partitions
    ):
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


def _has_readers(machine: State, stream: Stream, now_ms: int) -> bool:
    """Return whether a group reads the stream, or has yet to learn of records that it missed."""
    groups = machine.groups
    for group in groups.position_table.groups_in(stream.name):
        position = groups.find(group, stream.name)
        assert position is not None
        if (
            _is_group_active(machine, group, stream.name, now_ms)
            or (position.offset is not None and position.offset < stream.next_offset)
            or groups.jobs.find(group, stream.name) is not None
        ):
            return True
    return False


def _is_group_active(machine: State, group: str, stream: str, now_ms: int) -> bool:
    """Return whether a group with a position in the stream holds its lease, or has members."""
    groups = machine.groups
    position = groups.find(group, stream)
    assert position is not None
    if position.lease is not None and groups.left_ms(position.lease, groups.since_ms(now_ms)):
        return True
    return machine.group_metadata.has_members(group)
