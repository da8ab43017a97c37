"""The groups that read a stream, and the unread records that a removal would cost them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from ...client.internal import groups_in_streams, groups_on_patterns, most_lagging_groups
from ...common.patterns import Patterns
from ...replication.model.partitions import base_stream_name, split_partition
from ...replication.model.patterns import is_global_order
from .calls import map_concurrently

if TYPE_CHECKING:
    from ...client import AsyncClient, GroupPosition, StreamInfo
    from ...client.api.groups import GroupCalls

SUBSCRIBED_STREAMS_MAX: Final = 100
"""Streams that are searched for Kafka groups without a commit, at one request each."""
BRIEF_POSITIONS: Final = 10

Readers: TypeAlias = "dict[str, dict[str, GroupPosition]]"
"""The groups that read one stream, each with its positions by the name of partition or pattern."""


class Removal(NamedTuple):
    """The records of a partition below an offset."""

    partition: StreamInfo
    before: int

    def count_from(self, offset: int = 0) -> int:
        return max(0, self.before - max(offset, self.partition.log_start_offset))


@dataclass(frozen=True, slots=True)
class Loss:
    """The records that a change removes from one stream, in all partitions."""

    records: int
    unread: dict[str, int]
    """How many of them each group has not read; for workers, from their first unfinished job."""
    is_exact: bool = True
    """False if the numbers are upper bounds, or estimates of those."""


NO_LOSS: Final = Loss(0, {})


async def find_readers(client: GroupCalls, topics: Collection[str]) -> dict[str, Readers]:
    """Return the readers of each stream: by position, by pattern, or by Kafka subscription."""
    readers: dict[str, Readers] = {topic: defaultdict(dict) for topic in topics}
    if not topics:
        return readers
    for group in await groups_in_streams(client, [*topics]):
        for position in group.streams:
            if (topic := base_stream_name(position.stream)) in readers:
                readers[topic][group.name][position.stream] = position
    for group in await groups_on_patterns(client):
        for position in group.streams:
            if is_global_order(position.stream):
                patterns = map(base_stream_name, position.stream[1:].split(","))
                for topic in filter(Patterns(",".join(patterns)).match, topics):
                    readers[topic][group.name][position.stream] = position

    async def add_subscribers(topic: str) -> None:
        for group in await client.groups(stream=topic):
            readers[topic].setdefault(group.name, {})

    await map_concurrently(add_subscribers, islice(topics, SUBSCRIBED_STREAMS_MAX))
    return readers


async def find_losses(
    client: AsyncClient, removals: Sequence[Removal], *, is_brief: bool = False
) -> dict[str, Loss]:
    """Return the loss of each stream that has one.

    With `is_brief`, consider only the BRIEF_POSITIONS with the largest lag in each partition. That
    suffices for a warning, whereas a full listing could use up the token's byte quota.
    """
    by_topic = defaultdict[str, list[Removal]](list)
    for removal in removals:
        if removal.count_from():
            by_topic[base_stream_name(removal.partition.name)].append(removal)
    all_readers = {} if is_brief else await find_readers(client, by_topic)

    async def loss_of(topic: str) -> tuple[str, Loss]:
        unread = Counter[str]()
        for removal in by_topic[topic]:
            name = removal.partition.name
            readers = await _slowest_readers(client, name) if is_brief else all_readers[topic]
            for group, positions in readers.items():
                if count := await _count_unread(client, positions, removal):
                    unread[group] += count
        records = sum(removal.count_from() for removal in by_topic[topic])
        is_compacted = "compact" in str(by_topic[topic][0].partition.config.get("cleanup.policy"))
        return topic, Loss(records, dict(sorted(unread.items())), is_exact=not is_compacted)

    return dict(await map_concurrently(loss_of, by_topic))


async def _slowest_readers(client: GroupCalls, partition: str) -> Readers:
    groups = await most_lagging_groups(client, BRIEF_POSITIONS, partition=partition)
    return {group.name: {each.stream: each for each in group.streams} for group in groups}


async def _count_unread(
    client: AsyncClient, positions: dict[str, GroupPosition], removal: Removal
) -> int:
    """Return how many of the records a group with these positions in their stream has not read."""
    name = removal.partition.name
    patterns = [*filter(is_global_order, positions)]
    first_unread = removal.before
    if name in positions:
        first_unread = positions[name].offset or 0
    elif not patterns:  # the group reads this stream, and has not committed in this partition
        first_unread = 0
    for pattern in patterns:
        if positions[pattern].lag and Patterns(pattern[1:]).match(name):
            offset = await _offset_after(client, removal.partition, positions[pattern].offset or 0)
            first_unread = min(first_unread, offset)
    return removal.count_from(first_unread)


async def _offset_after(client: AsyncClient, partition: StreamInfo, index: int) -> int:
    """Return the offset of the partition's first record after a Raft index."""
    topic, number = split_partition(partition.name)
    while True:
        page = await client.read_log_page(f"{topic}@{number}", index, limit=1)
        if page.records:
            return page.records[0].offset
        if not page.more or page.next <= index:
            return partition.high_watermark
        index = page.next
