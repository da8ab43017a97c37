"""The offset 0 for Kafka's groups in the empty partitions of a topic that routes keys.

Kafka's consumers commit only where they have read a record. Without an offset they begin at the
end by default, and so skip whatever arrives while they are stopped. Added partitions get such
offsets in apply (`state/added_partitions.py`). For empty ones, the leader adds ordinary commits to
the entry that lets keys reach them, so no consumer can see a record there first.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from ...common.partitions import topic_of
from ...storage.batches.codec import CODEC_KAFKA
from ..model.partitions import is_topic, partitions_of
from ..state.added_partitions import kafka_groups
from ..state.commands import AlterStream, Command, CommitOffset
from ..state.machine import StateMachine
from ..state.settings import partitioner_of
from .guards import appends_of

COMMITS_MAX: Final = 10_000
"""Most commits that one entry gets. A partition that is left out gets them with its first batch."""


def start_commits(
    machine: StateMachine, commands: Sequence[Command], in_flight: Iterator[tuple[int, Command]]
) -> list[CommitOffset]:
    """Return the commits that must be in one entry with `commands`.

    `in_flight` yields the numbered commands of the earlier entries that are not applied yet.
    """
    opened = dict(_opened_partitions(machine, commands))
    if not opened:
        return []
    committing = {
        (command.group, command.stream)
        for command in chain((command for _, command in in_flight), commands)
        if isinstance(command, CommitOffset)
    }
    topics = {topic_of(name): timestamp for name, timestamp in opened.items()}
    others = [
        name
        for topic in topics
        for name in partitions_of(machine.streams, topic)
        if name not in opened
    ]
    starts = {topic: _start_times(machine, topic, now_ms) for topic, now_ms in topics.items()}
    commits = (
        CommitOffset(group, name, 0, None, timestamp, machine.streams[name].id)
        for name in (*opened, *others)
        if machine.streams[name].next_offset == 0
        for group, timestamp in starts[topic_of(name)].items()
        if (group, name) not in committing and not _has_offset(machine, group, name)
    )
    return [*islice(commits, COMMITS_MAX)]


def _opened_partitions(
    machine: StateMachine, commands: Sequence[Command]
) -> Iterator[tuple[str, int]]:
    """Yield the partitions to which the commands begin to route keys, with the commands' times.

    Setting the partitioner counts for the first partition. A first batch counts too, since a group
    may be younger than the setting. Clients route by partitions' names, so any batch does, except
    those of Kafka's producers.
    """
    streams = machine.streams
    for command in commands:
        if isinstance(command, AlterStream) and is_topic(streams, command.name):
            if partitioner_of(command.changes):
                yield command.name, command.timestamp
            continue
        for append in appends_of(command):
            stream = streams.get(append.stream)
            if stream is None or stream.next_offset > 0 or append.codec == CODEC_KAFKA:
                continue
            if partitioner_of(stream.config) and is_topic(streams, topic_of(stream.name)):
                yield stream.name, append.timestamp


def _start_times(machine: StateMachine, topic: str, now_ms: int) -> dict[str, int]:
    """Return the topic's Kafka groups, each with the time for its new positions."""
    names = partitions_of(machine.streams, topic)
    groups = kafka_groups(
        [machine.streams[name] for name in names], machine.groups, machine.group_metadata
    )
    return {group: machine.groups.last_commit_at(group, names) or now_ms for group in groups}


def _has_offset(machine: StateMachine, group: str, name: str) -> bool:
    position = machine.groups.find(group, name)
    return position is not None and position.offset is not None
