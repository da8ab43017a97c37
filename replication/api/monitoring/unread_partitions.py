"""The partitions that a group leaves unread, although it reads the topic's first.

Such a group usually began on a plain stream, or with a client for which the topic's name meant the
first partition. A stored position cannot tell that from a deliberate `NAME@0`. A group is not
reported if it has evidently chosen its partitions: later ones by their names, by a pattern, or with
a Kafka client.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from ....common.partitions import order_patterns, stored_partition
from ...model.partitions import partitions_of
from ...model.patterns import compile_patterns
from ...state.machine import StateMachine
from ...state.positions import Position

PATTERNS_MAX: Final = 20
"""Number of positions on patterns above which a group is not examined."""
_ROWS_PER_PATTERN: Final = 20


class _Topic(NamedTuple):
    written: list[str]
    """The partitions after the first that have ever had a record."""
    shared: list[str]
    """The `written` partitions without a group of their own."""


class Coverage:
    """Compares the groups' current positions with the topics as they were when loaded.

    It serves one census or listing, in which all groups of a topic share the cost of `load`.
    """

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._positions = machine.groups.position_table
        self._topics: dict[str, _Topic] = {}
        self._patterns: dict[str, list[str]] = {}
        """The names of each group's positions on patterns."""

    def load(self, topic: str) -> Iterator[int]:
        """Examine a topic once, and yield the work in rows. The state may change at each yield."""
        streams = self._machine.streams
        if topic in self._topics or stored_partition(topic, 1) not in streams:
            return
        if not self._topics:
            yield from self._load_patterns()
        names = partitions_of(streams, topic)
        written = [name for name in names[1:] if streams[name].next_offset]
        yield len(names)
        shared = []
        for name in written:
            if not self._has_own_group(name, topic):
                shared.append(name)
            yield self._positions.count_in(name)
        self._topics[topic] = _Topic(written, shared)

    def _load_patterns(self) -> Iterator[int]:
        for name in list(self._positions.patterns):
            for group in self._positions.groups_in(name):
                self._patterns.setdefault(group, []).append(name)
            yield self._positions.count_in(name)

    def _has_own_group(self, partition: str, topic: str) -> bool:
        return any(
            self._positions.find(group, topic) is None and not self._is_kafka(group, position)
            for group, position in self._positions.copy_of(partition).items()
        )

    def _is_kafka(self, group: str, position: Position) -> bool:
        return (
            position.leader_epoch is not None
            or group in self._positions.kafka_committers
            or group in self._machine.group_metadata.by_group
        )

    def pattern_rows(self, group: str) -> int:
        """Return the cost of a group's patterns in one call of `has_unread`, in rows."""
        return _ROWS_PER_PATTERN * min(len(self._patterns.get(group, ())), PATTERNS_MAX)

    def has_unread(self, group: str, topic: str) -> bool:
        """Return whether `unread` has any; it visits only the partitions that the group reads."""
        loaded = self._topics.get(topic)
        return loaded is not None and any(self._unread_among(loaded.shared, group, topic))

    def unread(self, group: str, topic: str) -> list[str]:
        """Return the partitions that have had records, and that the group does not read."""
        if not self.has_unread(group, topic):
            return []
        return list(self._unread_among(self._topics[topic].written, group, topic))

    def _unread_among(self, partitions: list[str], group: str, topic: str) -> Iterator[str]:
        first = self._positions.find(group, topic)
        pattern_names = self._patterns.get(group, ())
        if first is None or self._is_kafka(group, first) or len(pattern_names) > PATTERNS_MAX:
            return
        patterns = [compile_patterns(order_patterns(name)) for name in pattern_names]
        if any(pattern.match(topic) for pattern in patterns):
            return
        for name in partitions:
            is_missing = self._positions.find(group, name) is None and name in self._machine.streams
            if is_missing and not any(pattern.match(name) for pattern in patterns):
                yield name
