"""Calls that would repeat a group's work, or whose effect the group would undo.

The leader checks these before it proposes a command. They protect against mistakes, not races, so
apply does not repeat them.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from ...common.history_groups import is_history_note
from ...common.partitions import is_global_order, order_patterns, topic_of
from ..engine.health.clocks import Clocks
from ..errors import InvalidRequest, LeaseLost, Refused
from ..model.partitions import partitions_of
from ..model.patterns import compile_patterns
from ..runtime.steps import in_steps
from ..state.machine import StateMachine
from ..state.stream import Stream

_CHECKS_PER_STEP: Final = 500
_TOPICS_PER_STEP: Final = 20
_START_ERROR_MS: Final = 100
"""Time by which a position's start can seem too early, because log time advances in ticks."""


def _has_kafka_reader(machine: StateMachine, group: str, stream: str) -> bool:
    kafka, topic = machine.group_metadata.by_group.get(group), topic_of(stream)
    return kafka is not None and any(each.subscribes_to(topic) for each in kafka.members.values())


def move_refusal(machine: StateMachine, group: str, stream: str) -> LeaseLost | None:
    """Refuse a commit from outside a Kafka group whose member would overwrite it."""
    if is_global_order(stream) or not _has_kafka_reader(machine, group, stream):
        return None
    return LeaseLost(
        f"group {group} has a Kafka member that reads {topic_of(stream)}, and would"
        " overwrite this offset: stop its consumers first (a killed one counts until its session"
        " ends)"
    )


def queue_refusal(
    machine: StateMachine, group: str, stream: str, offset: int | None
) -> LeaseLost | None:
    """Refuse a Kafka client's commit of `offset`, or with None its deletion, in a job queue.

    A consumer may only take over from workers that have finished, and only by moving forward.
    """
    queue = machine.groups.jobs.find(group, stream)
    if queue is None:
        return None
    start = machine.streams[stream].log_start_offset
    if offset is not None and offset >= queue.read_to and all(each < start for each in queue.open):
        return None
    return LeaseLost(
        f"the group {group} belongs to workers in {topic_of(stream)}, which would repeat"
        " finished jobs or lose open ones: use another group, or reset this one with `cute group"
        " commit` or `cute group rm`"
    )


async def receivers(machine: StateMachine, partition: str) -> set[str]:
    """Return the groups that process a partition's new records, so without history's copies."""
    table = machine.groups.position_table
    groups = set[str]()
    async for step in in_steps([*machine.group_metadata.by_group], _CHECKS_PER_STEP):
        groups.update(group for group in step if _has_kafka_reader(machine, group, partition))
    async for step in in_steps([*table.patterns], _CHECKS_PER_STEP):
        for name in filter(lambda name: _covers(name)(partition), step):
            groups.update(table.groups_in(name))
    async for rows in in_steps(table.copy_of(partition).items(), _CHECKS_PER_STEP):
        groups.update(group for group, position in rows if not is_history_note(position.metadata))
    return groups


def needs_start_check(machine: StateMachine, group: str, name: str, member: str | None) -> bool:
    """Return whether `member` has no lease under `name`, which is new or may overlap another."""
    position = machine.groups.find(group, name)
    if position is None:
        return True
    if position.lease is not None and position.lease.member == member:
        return False
    return position.offset is None or group in machine.groups.position_table.pattern_counts


async def start_refusal(
    machine: StateMachine, clocks: Clocks, group: str, name: str
) -> InvalidRequest | None:
    """Refuse a position if the group has processed some of its records under another name.

    That is a new position, or one that the group has left for the other.
    """
    table = machine.groups.position_table
    if table.groups().get(group, 0) == (table.find(group, name) is not None):
        return None  # it has no other position
    others = table.streams_of(group) if is_global_order(name) else [*table.patterns]
    async for step in in_steps(_shared_streams(machine, group, name, others), _CHECKS_PER_STEP):
        for other, stream in filter(None, step):
            if _has_processed(machine, group, other, stream) and (
                _is_new(machine, group, name)
                or _was_left(machine, clocks, group, name, other, stream)
            ):
                return _other_position(group, name, other, stream.name)
    return None


async def subscription_refusal(
    machine: StateMachine, clocks: Clocks, group: str, topics: Iterable[str]
) -> Refused | None:
    """Refuse a Kafka consumer that would repeat the work of the group's workers or patterns."""
    groups = machine.groups
    has_pattern = group in groups.position_table.pattern_counts
    if not has_pattern and all(owner != group for owner, _ in groups.jobs.queue_keys()):
        return None
    async for step in in_steps(topics, _TOPICS_PER_STEP):
        for topic in step:
            names = partitions_of(machine.streams, topic)
            for name in names:
                if (refusal := groups.open_jobs_refusal(group, machine.streams[name])) is not None:
                    return refusal
            if has_pattern:
                # A Kafka consumer may never commit in a quiet partition, so one offset is enough.
                for name in [each for each in names if groups.find(group, each)] or names:
                    if (repeated := await start_refusal(machine, clocks, group, name)) is not None:
                        return repeated
    return None


def _covers(name: str) -> Callable[[str], bool]:
    """Return the test for the partitions of a position."""
    return compile_patterns(order_patterns(name)).match if is_global_order(name) else name.__eq__


def _shared_streams(
    machine: StateMachine, group: str, name: str, others: Iterable[str]
) -> Iterator[tuple[str, Stream] | None]:
    """Yield each of the group's other positions with each stream that `name` covers too.

    Yields None for any other candidate, so that a caller can pause between them.
    """
    is_covered = _covers(name)
    for other in others:
        if other == name or machine.groups.find(group, other) is None:
            yield None
            continue
        plain = [each for each in (name, other) if not is_global_order(each)]
        is_shared = _covers(other)
        for candidate in plain or [*machine.streams]:
            stream = machine.streams.get(candidate)
            is_match = is_covered(candidate) and is_shared(candidate)
            yield (other, stream) if stream is not None and is_match else None


def _has_processed(machine: StateMachine, group: str, name: str, stream: Stream) -> bool:
    """Return whether the group's position `name` is past the stream's first record."""
    position = machine.groups.find(group, name)
    if position is None or position.offset is None or not stream.next_offset:
        return False
    if not is_global_order(name):  # workers finish jobs beyond their offset
        return position.offset > 0 or machine.groups.jobs.find(group, name) is not None
    is_inside_entry = "/" in position.metadata
    return max(1, stream.first_index) <= position.offset + is_inside_entry


def _is_new(machine: StateMachine, group: str, name: str) -> bool:
    position = machine.groups.find(group, name)
    return position is None or position.offset is None


def _was_left(
    machine: StateMachine, clocks: Clocks, group: str, name: str, other: str, stream: Stream
) -> bool:
    """Return whether the group stopped in the middle of `stream` under `name`, and began `other`.

    A position with a commit since then is in use beside the other, or was moved on purpose.
    """
    own, successor = machine.groups.find(group, name), machine.groups.find(group, other)
    if own is None or successor is None or successor.started_at is None:
        return False
    end = stream.segments.last_index if is_global_order(name) else stream.next_offset
    if not _has_processed(machine, group, name, stream) or (own.offset or 0) >= end:
        return False
    queue = machine.groups.jobs.find(group, name)
    if queue is not None and queue.any_leased(machine.groups.time_ms) is not None:
        return False  # its worker must be able to report the job
    age_ms = machine.groups.now(clocks.log_ms()) - successor.started_at
    began_at = min(clocks.wall_ms() - age_ms + _START_ERROR_MS, successor.committed_at or 0)
    return (own.committed_at or 0) < began_at


def _other_position(group: str, name: str, other: str, stream: str) -> InvalidRequest:
    target = name if is_global_order(name) else topic_of(name)
    command = shlex.join(["cute", "group", "commit", group, target])
    return InvalidRequest(
        f"group {group} has processed records of {stream} under its position {other}, and would"
        f" repeat them under the position {name}. Stop its consumers. Then, to continue:"
        f" `{command} --continue`; to start over: `{command} --start-over`",
        field="group",
        reason="other_position",
    )
