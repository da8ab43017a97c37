"""Positions: groups' committed offsets and leases, stored per stream.

There may be hundreds of thousands. So each takes little memory, a copy for a checkpoint is fast,
and frequent queries (the count, the largest lag) need no scan.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from heapq import nsmallest
from itertools import islice
from typing import TypeAlias

import msgspec

from ...common.partitions import is_global_order


class Lease(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: int
    member: str
    expires_at: int
    """End of the lease on the clock of the `GroupTable`, ms."""


class MissedTombstones(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A range that a group had not read when compaction removed tombstones from it."""

    stream: str
    start: int
    end: int
    """`start` and `end` are offsets; for a position in the global order, Raft indexes."""


class Position(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A group's offset and lease in one stream. Immutable, so that a snapshot may share it."""

    offset: int | None = None
    committed_at: int | None = None
    lease: Lease | None = None
    metadata: str = ""
    """Client-defined text that was supplied with the offset commit."""
    leader_epoch: int | None = None
    negative_offset: int | None = None
    """A negative offset committed by a Kafka client; other clients see no offset."""
    started_at: int | None = None
    """Time on the `GroupTable`'s clock at which the group began to read here, or was last rewound.

    None if it is unknown, as below feature level 10.
    """
    missed: MissedTombstones | None = None
    had_workers: bool = False
    """True if a commit has replaced the queue of the group's workers. From feature level 11 on."""


Row: TypeAlias = tuple[str, str, Position]
"""Group, stream, position."""
Copy: TypeAlias = list[tuple[str, dict[str, Position]]]
"""Each stream's positions, by group."""


class LowestOffset:
    """The lowest committed offset of a stream's groups, for monitoring only."""

    _KNOWN = 64
    _KNOWN_MAX = 1_000

    def __init__(self) -> None:
        self._below = 0
        """Every group whose committed offset is below this value is in `_known`."""
        self._known: dict[str, int] = {}

    def update(self, group: str, offset: int | None) -> None:
        if offset is not None and offset < self._below and len(self._known) < self._KNOWN_MAX:
            self._known[group] = offset
        elif offset is not None and offset < self._below:
            self._below, self._known = 0, {}
        else:
            self._known.pop(group, None)

    def offset(self, positions: Mapping[str, Position], without: Collection[str]) -> int | None:
        """Return the lowest offset of the groups not in `without`; None if none has committed.

        Scans all positions only when the groups known to be lowest have moved on.
        """
        for group in without:
            self._known.pop(group, None)
        if not self._known:
            offsets = (
                (at.offset, name)
                for name, at in positions.items()
                if at.offset is not None and name not in without
            )
            lowest = nsmallest(self._KNOWN, offsets)
            self._known = {name: offset for offset, name in lowest}
            self._below = lowest[-1][0] if lowest else 0
        return min(self._known.values(), default=None)


class _StreamPositions:
    """One stream's positions."""

    __slots__ = ("by_group", "lowest")

    def __init__(self) -> None:
        self.by_group: dict[str, Position] = {}
        self.lowest = LowestOffset()


class PositionTable:
    def __init__(self) -> None:
        self._streams: dict[str, _StreamPositions] = {}
        """Positions by stream, for the streams that have any."""
        self._counts: dict[str, int] = {}
        """Number of positions by group."""
        self._uncommitted: dict[tuple[str, str], None] = {}
        """Group and stream of the positions that have only a lease, and no offset."""
        self.patterns: dict[str, None] = {}
        """The names in `streams` that are patterns."""
        self.pattern_counts = Counter[str]()
        """Number of positions on patterns, for the groups that have any."""
        self.kafka_committers: set[str] = set()
        """The groups whose last commit since this node started came from a Kafka client. It is for
        monitoring only: without a leader epoch, a stored position does not show this.
        """
        self.count = 0
        self.text_length = 0
        """Total length of the positions' group names and metadata."""
        self.on_change: Callable[[str], None] = lambda stream: None
        """An observer of the streams whose positions change; it must not change the state."""
        self.on_remove: Callable[[str, str], None] = lambda group, stream: None
        """An observer of removed positions; it must not change the state."""

    def groups(self) -> Mapping[str, int]:
        """Return the number of positions by group."""
        return self._counts

    def streams(self) -> Collection[str]:
        return self._streams.keys()

    def find(self, group: str, stream: str) -> Position | None:
        found = self._streams.get(stream)
        return found.by_group.get(group) if found is not None else None

    def of(self, group: str) -> list[tuple[str, Position]]:
        """Return the group's position in each stream, by the stream's name."""
        return [(name, self._streams[name].by_group[group]) for name in self.streams_of(group)]

    def streams_of(self, group: str) -> list[str]:
        """Return the streams in which the group has a position, sorted."""
        found = (stream for stream, each in self._streams.items() if group in each.by_group)
        return sorted(islice(found, self._counts.get(group, 0)))

    def uncommitted_positions(self) -> list[Row]:
        """Return the positions without a committed offset: they hold a lease, or held one."""
        return [(*key, self._streams[key[1]].by_group[key[0]]) for key in self._uncommitted]

    def copy_of(self, stream: str) -> dict[str, Position]:
        """Return a shallow copy of a stream's positions, by group."""
        found = self._streams.get(stream)
        return found.by_group.copy() if found is not None else {}

    def count_in(self, stream: str) -> int:
        found = self._streams.get(stream)
        return len(found.by_group) if found is not None else 0

    def lowest_offset(self, stream: str, without: Collection[str]) -> int | None:
        """Return the lowest offset of the stream's groups not in `without`, if any."""
        found = self._streams.get(stream)
        return found.lowest.offset(found.by_group, without) if found is not None else None

    # ---- changes

    def put(self, group: str, stream: str, position: Position) -> None:
        found = self._streams.get(stream)
        if found is None:
            found = self._streams[stream] = _StreamPositions()
            if is_global_order(stream):
                self.patterns[stream] = None
        self.text_length += len(position.metadata)
        if group in found.by_group:
            self.text_length -= len(found.by_group[group].metadata)
        else:
            self.text_length += len(group)
            self.count += 1
            self._counts[group] = self._counts.get(group, 0) + 1
            if is_global_order(stream):
                self.pattern_counts[group] += 1
        found.by_group[group] = position
        found.lowest.update(group, position.offset)
        self.on_change(stream)
        if position.offset is None and position.negative_offset is None:
            self._uncommitted[group, stream] = None
        elif self._uncommitted:
            self._uncommitted.pop((group, stream), None)

    def remove(self, group: str, stream: str) -> None:
        found = self._streams[stream]
        removed = found.by_group.pop(group)
        self.text_length -= len(group) + len(removed.metadata)
        found.lowest.update(group, None)
        self.on_change(stream)
        if not found.by_group:
            del self._streams[stream]
            self.patterns.pop(stream, None)
        self.on_remove(group, stream)
        self._uncommitted.pop((group, stream), None)
        self.count -= 1
        if is_global_order(stream):
            self.pattern_counts[group] -= 1
            if not self.pattern_counts[group]:
                del self.pattern_counts[group]
        self._counts[group] -= 1
        if not self._counts[group]:
            del self._counts[group]
            self.kafka_committers.discard(group)

    def groups_in(self, stream: str) -> list[str]:
        found = self._streams.get(stream)
        return list(found.by_group) if found is not None else []

    # ---- the checkpoint

    def dump(self) -> Copy:
        """Return a shallow copy of the positions, for `to_rows`."""
        return [(stream, each.by_group.copy()) for stream, each in self._streams.items()]

    def rows(self) -> Iterator[Row]:
        return to_rows((stream, each.by_group) for stream, each in self._streams.items())


def to_rows(dumped: Iterable[tuple[str, Mapping[str, Position]]]) -> Iterator[Row]:
    for stream, positions in dumped:
        for group, position in positions.items():
            yield group, stream, position
