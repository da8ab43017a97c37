"""The in-memory model: what the cluster has to hold after the operations so far.

Retention and compaction run in the background, so the model knows only which records they *may*
have removed. `Partition.check_kept` checks that a node lacks no other record.
"""

from __future__ import annotations

import itertools
import reprlib
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from cute_logger.client import Record
from cute_logger.client.digests import StreamDigest
from cute_logger.replication.engine.engine import TICK_S

Pairs = tuple[tuple[str, str | bytes | None], ...]
_short = reprlib.Repr()
_short.maxstring = _short.maxother = 90
_short.maxlist = 12


class Difference(AssertionError):
    """The cluster disagrees with the model."""


def require(holds: object, message: str) -> None:
    if not holds:
        raise Difference(message)


def expect(what: str, got: Any, expected: Any) -> None:
    """Raise Difference unless both are equal; for lists, show the first items that differ."""
    if got == expected:
        return
    if isinstance(got, list) and isinstance(expected, list):
        pairs = enumerate(itertools.zip_longest(got, expected))
        at, (got, expected) = next(each for each in pairs if each[1][0] != each[1][1])
        what += f", item {at}"
    raise Difference(f"{what}: expected {short(expected)}, got {short(got)}")


def short(thing: Any) -> str:
    return _short.repr(tuple(thing) if isinstance(thing, tuple) else thing)


class Content(NamedTuple):
    """A record before it has an offset."""

    key: bytes | None
    value: bytes | None
    pairs: Pairs = ()
    timestamp: int | None = None
    headers: Mapping[str, str] | None = None
    """The raw headers, if the client writes them itself; `pairs` is their decoded form."""

    def record(self) -> Record:
        if self.headers is not None:
            return Record(self.value, self.key, self.headers, self.timestamp)
        return Record(self.value, self.key, timestamp=self.timestamp, header_list=self.pairs)


class Row(NamedTuple):
    """A record as every reader has to return it."""

    offset: int
    key: bytes | None
    value: bytes | None
    pairs: Pairs
    timestamp: int


def rows_of(records: Iterable[Record]) -> list[Row]:
    return [Row(r.offset, r.key, r.value, tuple(r.header_list), r.timestamp) for r in records]


@dataclass(eq=False)
class Entry:
    """An acknowledged record."""

    row: Row
    write: int
    """The number of the write that appended it; the global order sorts writes by this number."""
    index: int | None
    """Its Raft index. Kafka's responses have none, so the first read supplies it."""
    began_at: float
    may_be_compacted: bool = False
    append_time: int | None = None
    """The time in its receipt; without one, the first read supplies it."""


@dataclass(eq=False)
class Partition:
    stored: str
    """The name in listings and files; that of a first partition has no `@0`."""
    config: dict[str, Any]
    """The settings that differ from the defaults, shared by the partitions of a topic."""
    created_after: int
    """A Raft index below all its records, and above those of any earlier stream with its name."""
    entries: list[Entry] = field(default_factory=list)
    """All records that were ever appended, by offset."""
    first: int = 0
    """The offset below which it never had records, because it was restored without them."""
    start: int = 0
    """The offset below which records are certainly gone."""
    may_start: int = 0
    """The offset below which retention may have removed records."""
    is_deleted: bool = False
    indexes: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The `on` and `kind` of each secondary index, by name."""
    offsets: dict[str, int] = field(default_factory=dict)
    """Committed offsets by group."""
    done: set[int] = field(default_factory=set)
    """The offsets of finished jobs."""
    marks: dict[int, str] | None = None
    """States of the dead letters that are not open; None until a worker names the stream."""
    was_compacted: bool = False
    """True if compaction was ever on, as of `allow_removals`."""
    digest: StreamDigest | None = None
    """The topic's latest digest; only in its first partition."""
    in_topic: bool = False
    """True if its stream has other partitions."""

    @property
    def name(self) -> str:
        """The name in calls and their responses."""
        return f"{self.topic}@{self.number}" if self.in_topic else self.stored

    @property
    def end(self) -> int:
        return len(self.entries)

    @property
    def topic(self) -> str:
        return self.stored.partition("@")[0]

    @property
    def number(self) -> int:
        return int(self.stored.partition("@")[2] or 0)

    @property
    def compacts(self) -> bool:
        return "compact" in self.config.get("cleanup.policy", "")

    @property
    def is_immutable(self) -> bool:
        return self.config.get("immutable", False)

    def retention(self, unit: str) -> int:
        """Return the setting `retention.UNIT`; -1 if it does not apply."""
        deletes = "delete" in self.config.get("cleanup.policy", "delete")
        return self.config.get(f"retention.{unit}", -1) if deletes else -1

    def trim(self, before: int) -> None:
        self.start = max(self.start, before)
        self.may_start = max(self.may_start, before)

    def allow_removals(self) -> None:
        """Mark the records that retention or compaction may have removed by now."""
        bounds = [self.may_start]
        if (age_ms := self.retention("ms")) >= 0:
            old = time.monotonic() - age_ms / 1000 + TICK_S  # an append has the last tick's time
            bounds.append(sum(entry.began_at <= old for entry in self.entries))
        if (records := self.retention("records")) >= 0:
            bounds.append(self.end - records)
        if self.retention("bytes") >= 0:
            bounds.append(self.end - 1)
        self.may_start = max(bounds)
        if self.compacts:
            self.was_compacted = True
            newest = self.newest_by_key()
            drops_tombstones = "delete.retention.ms" in self.config
            for entry in self.entries:
                if entry.row.key is not None:
                    is_dropped = entry.row.value is None and drops_tombstones
                    entry.may_be_compacted |= is_dropped or newest[entry.row.key] is not entry

    def newest_by_key(self) -> dict[bytes | None, Entry]:
        return {entry.row.key: entry for entry in self.entries}

    def is_certain(self, entry: Entry) -> bool:
        """Return whether the record is certain to still exist, as of `allow_removals`."""
        return entry.row.offset >= self.may_start and not entry.may_be_compacted

    def check_kept(self, what: str, rows: Sequence[Row], start: int = 0) -> list[Entry]:
        """Check the records that a reader got from `start` to the end; return their entries."""
        self.allow_removals()
        offsets = [row.offset for row in rows]
        expect(f"{what}: offsets", offsets, sorted(set(offsets)))
        first = max(start, self.start)
        require(all(first <= each < self.end for each in offsets), f"{what}: offsets {offsets}")
        kept = [self.entries[offset] for offset in offsets]
        expect(what, list(rows), [entry.row for entry in kept])
        missing = set(filter(self.is_certain, self.entries[first:])).difference(kept)
        require(not missing, f"{what}: lacks {sorted(each.row.offset for each in missing)}")
        return kept


class PatternGroup(NamedTuple):
    """A group's committed position in the global order."""

    prefix: str
    """The group's pattern without its trailing `*`."""
    after: int
    """The committed Raft index."""
    ends: dict[Partition, int]
    """Each partition's end at that index."""


class Model:
    def __init__(self) -> None:
        self.history: list[Partition] = []
        """All partitions that ever existed, oldest first."""
        self.documents: dict[bytes, Any] = {}
        """The fields `id` and `tags` of each JSON or msgpack value, keyed by the value's bytes."""
        self.pattern_groups: dict[str, PatternGroup] = {}
        self._writes = itertools.count()
        self.step_began_at = 0.0

    @property
    def partitions(self) -> list[Partition]:
        return [each for each in self.history if not each.is_deleted]

    def topic(self, name: str) -> list[Partition]:
        return [each for each in self.partitions if each.topic == name]

    def name_of(self, partition: Partition) -> str:
        """Return the name that calls and responses have for a partition, unlike stored data."""
        is_topic = len(self.topic(partition.topic)) > 1
        return f"{partition.topic}@{partition.number}" if is_topic else partition.topic

    def is_recreated(self, partition: Partition) -> bool:
        """Return whether a deleted stream had this name.

        If so, a producer that loses a response cannot tell which of the two streams got its batch.
        """
        return any(each.is_deleted and each.stored == partition.stored for each in self.history)

    def add_partitions(self, topic: str, count: int, config: dict[str, Any], after: int) -> None:
        """Extend a new or existing topic to `count` partitions."""
        for number in range(len(self.topic(topic)), count):
            self.history.append(Partition(f"{topic}@{number}" if number else topic, config, after))
        for partition in self.topic(topic):
            partition.in_topic = count > 1

    def write(
        self,
        parts: Iterable[tuple[Partition, Content]],
        index: int | None = None,
        timestamp: int | None = None,
    ) -> None:
        """Append records; within one write, only the order inside each partition is specified."""
        write = next(self._writes)
        for partition, content in parts:
            stamp = timestamp if content.timestamp is None else content.timestamp
            row = Row(partition.end, content.key, content.value, content.pairs, stamp)
            partition.entries.append(
                Entry(row, write, index, self.step_began_at, append_time=timestamp)
            )

    def acknowledge(self, partition: Partition, contents: Sequence[Content], receipt: Any) -> None:
        """Check the receipt of an append, and append its records."""
        got = (receipt.stream, receipt.first_offset, receipt.count)
        expect("receipt", got, (self.name_of(partition), partition.end, len(contents)))
        self.write(each_to(partition, contents), receipt.index, receipt.timestamp)


def each_to(partition: Partition, contents: Iterable[Content]) -> Iterator[tuple]:
    return ((partition, content) for content in contents)
