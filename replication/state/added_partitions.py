"""The rules for adding partitions to a stream, from `levels.ADDED_PARTITIONS` on.

New partitions get the groups and indexes that cover all old ones. Keys then map to other
partitions, so `Addition` records where a retry's original may be (`duplicates.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from ...storage.numbers import Number
from .. import levels
from ..errors import InvalidRequest, Refused
from ..model.limits import LIMITS, refusal
from ..model.types import StreamConfig
from .commands import Timestamp
from .groups import IN_STREAM_SURE, GroupTable
from .index_definitions import IndexDefinition
from .kafka.group_metadata import CONSUMER, GroupMetadataTable
from .settings import has_compact_policy, why_not_more_partitions
from .stream import Stream

NEW_POSITIONS_MAX: Final = 100_000
"""Most positions that one command creates, since apply blocks the event loop meanwhile."""


class Addition(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """The latest addition of partitions to a topic. It is also a checkpoint section."""

    topic: str
    log_time: Timestamp
    ends: Mapping[str, Number]
    """The high watermark at that time of each partition that had idempotency keys, by name."""

    @classmethod
    def of(cls, partitions: Sequence[Stream], log_time: int) -> Addition:
        """Describe an addition to the old `partitions`."""
        ends = {
            stream.name: stream.next_offset
            for stream in partitions
            if stream.keys.has_any(log_time)
        }
        return cls(partitions[0].name, log_time, ends)


def compaction_refusal(partitions: Sequence[Stream], changes: StreamConfig) -> Refused | None:
    """Return a refusal if the stream has records, and is compacted before or after `changes`."""
    first = partitions[0]
    is_compacted = first.is_compacted or has_compact_policy({**first.config, **changes})
    if is_compacted and any(stream.oldest_offset < stream.next_offset for stream in partitions):
        return InvalidRequest(why_not_more_partitions(first.name), field="partitions")
    return None


def shared_indexes(partitions: Sequence[Stream]) -> dict[str, IndexDefinition]:
    """Return the first partition's indexes that all others define alike, sorted by name."""

    def is_in(stream: Stream, name: str, index: IndexDefinition) -> bool:
        other = stream.indexes.get(name)
        return other is not None and (other.kind, other.on) == (index.kind, index.on)

    return {
        name: index
        for name, index in sorted(partitions[0].indexes.items())
        if all(is_in(stream, name, index) for stream in partitions)
    }


def whole_topic_groups(
    partitions: Sequence[Stream], groups: GroupTable, kafka: GroupMetadataTable, log_time: int
) -> list[str]:
    """Return the sorted names of the groups that read all of a topic's `partitions`."""
    since_ms = groups.since_ms(log_time)

    def reads(group: str, stream: Stream) -> bool:
        position = groups.find(group, stream.name)
        if position is None:
            return False
        is_leased = position.lease is not None and groups.left_ms(position.lease, since_ms) > 0
        return position.offset is not None or is_leased

    found = {
        group
        for group in groups.position_table.groups_in(partitions[0].name)
        if all(reads(group, stream) for stream in partitions)
    }
    return sorted(found.union(kafka_groups(partitions, groups, kafka)))


def kafka_groups(
    partitions: Sequence[Stream], groups: GroupTable, kafka: GroupMetadataTable
) -> Iterator[str]:
    """Yield the Kafka groups that subscribe to the topic, or have stopped with an offset in it.

    They subscribe to whole topics, but commit only where they have read a record.
    """
    topic = partitions[0].name
    positioned: set[str] = set()
    for stream in partitions:
        positioned.update(groups.position_table.groups_in(stream.name))
    for group, metadata in kafka.by_group.items():
        if metadata.protocol_type != CONSUMER:
            continue
        if group in positioned or any(
            row.subscribes_to(topic) for row in metadata.members.values()
        ):
            yield group


def positions_refusal(
    topic: str, group_count: int, added_count: int, groups: GroupTable
) -> Refused | None:
    """Return a refusal unless each of the added partitions can get a position for each group."""
    level, new_count = levels.ADDED_PARTITIONS, group_count * added_count
    if group_count > LIMITS["positions"].most:
        return refusal("positions", level, {"stream": topic})
    total = groups.position_table.count + new_count
    if group_count > IN_STREAM_SURE and total > LIMITS["positions_in_all"].most:
        return refusal("positions_in_all", level, {})
    if new_count > NEW_POSITIONS_MAX:
        detail = (
            f"each new partition of {topic} needs positions for {group_count:,} groups: expected"
            f" at most {NEW_POSITIONS_MAX // group_count} new partitions at a time, got"
            f" {added_count}"
        )
        return InvalidRequest(detail, field="partitions")
    return None
