"""The cost of a removal: unread records, open jobs, dead letters and state."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import msgspec

from ...client.internal import (
    count_open_letters,
    dead_letter_pages,
    groups_in_streams,
    groups_on_patterns,
    indexes_by_stream,
    most_lagging_groups,
)
from ...common.partitions import (
    is_bare,
    is_global_order,
    order_patterns,
    public_name,
    stored_name,
    topic_of,
)
from ...common.patterns import Patterns
from .calls import Checks, map_concurrently
from .state_streams import StateKind, is_compacted, state_kinds

if TYPE_CHECKING:
    from ...client import AsyncClient, GroupPosition, IndexInfo, StreamInfo
    from ...client.api.groups import GroupCalls
    from .selection import Topics

SUBSCRIBED_STREAMS_MAX: Final = 100
"""Streams that are searched for Kafka groups without a commit, at one request each."""
BRIEF_POSITIONS: Final = 10
BEYOND_BRIEF: Final = f"more than the {BRIEF_POSITIONS} positions with the largest lag"

Readers: TypeAlias = "dict[str, dict[str, GroupPosition]]"
"""The groups that read one stream, each with its positions by stored name or pattern."""


class Removal(NamedTuple):
    """The records of a partition below an offset."""

    partition: StreamInfo
    before: int
    is_upper_bound: bool = True
    """False if `before` is a guess, and later records may be removed too."""

    def count_from(self, offset: int = 0) -> int:
        return max(0, self.before - max(offset, self.partition.log_start_offset))

    @property
    def worst_case(self) -> Removal:
        return self if self.is_upper_bound else removal_of_all(self.partition)


_ByTopic: TypeAlias = dict[str, list[Removal]]


@dataclass(frozen=True, slots=True)
class Loss:
    """The records that a change removes from one stream."""

    records: int
    unread: dict[str, int]
    """How many of them each group has not read; for workers, from their first unfinished job."""
    is_exact: bool = True
    is_upper_bound: bool = True
    """False if more than `records` may be removed."""
    total: int = 0
    """Number of retained offsets in the partitions that the change covers."""
    partitions: list[str] = field(default_factory=list)
    """The covered partitions, unless they are all that the stream has."""
    at_risk: dict[str, int] = field(default_factory=dict)
    """The worst case of each group that may lose more than `unread` says."""
    open_jobs: dict[str, int] = field(default_factory=dict)
    """An upper bound on the unfinished jobs that each group of workers loses."""
    dead_letters: int = 0
    """An upper bound on the open dead letters among the records."""
    letters_elsewhere: dict[str, int] = field(default_factory=dict)
    """Number of open dead letters that were made of this stream's jobs, by their own stream."""
    state: StateKind | None = None
    """The kind of state that the records hold."""
    groups: list[str] | None = None
    """The groups that were checked; None if none were listed."""
    unchecked: list[str] = field(default_factory=list)
    """The lookups that failed, so that the loss may be greater."""


NO_LOSS: Final = Loss(0, {})


class _GroupLosses(msgspec.Struct):
    groups: set[str] = msgspec.field(default_factory=set)
    unread: Counter[str] = msgspec.field(default_factory=Counter)
    worst_case: Counter[str] = msgspec.field(default_factory=Counter)
    open_jobs: Counter[str] = msgspec.field(default_factory=Counter)


class _LetterLosses(msgspec.Struct):
    lost: int = 0
    elsewhere: Counter[str] = msgspec.field(default_factory=Counter)


def removal_of_all(partition: StreamInfo) -> Removal:
    return Removal(partition, partition.high_watermark)


def open_jobs_among(position: GroupPosition | None, records: int) -> int:
    """Return an upper bound on the unfinished jobs in the next `records`; 0 without workers."""
    if position is None or (jobs := position.jobs) is None:
        return 0
    return min(records, position.lag + jobs.taken + jobs.delayed + jobs.blocked)


async def find_readers(client: GroupCalls, topics: Collection[str]) -> dict[str, Readers]:
    """Return the readers of each stream: by position, by pattern, or by Kafka subscription."""
    readers: dict[str, Readers] = {topic: defaultdict(dict) for topic in topics}
    if not topics:
        return readers

    async def add_positions() -> None:
        for group in await groups_in_streams(client, [*topics]):
            for position in group.streams:
                if (topic := topic_of(position.stream)) in readers:
                    readers[topic][group.name][stored_name(position.stream)] = position

    async def add_patterns() -> None:
        for group in await groups_on_patterns(client):
            for position in group.streams:
                for topic in _topics_on_pattern(position.stream, topics):
                    readers[topic][group.name][position.stream] = position

    async def add_subscribers(topic: str) -> None:
        for group in await client.groups(stream=public_name(topic)):
            readers[topic].setdefault(group.name, {})

    lookups: list[Callable[[], Awaitable[None]]] = [add_positions, add_patterns]
    lookups += [partial(add_subscribers, each) for each in islice(topics, SUBSCRIBED_STREAMS_MAX)]
    await map_concurrently(lambda lookup: lookup(), lookups)
    return readers


def _topics_on_pattern(position_name: str, topics: Collection[str]) -> list[str]:
    if not is_global_order(position_name):
        return []
    patterns = map(topic_of, order_patterns(position_name).split(","))
    return [*filter(Patterns(",".join(patterns)).match, topics)]


async def find_losses(
    client: AsyncClient, removals: Sequence[Removal], checks: Checks, *, is_deletion: bool = False
) -> dict[str, Loss]:
    """Return the loss of each stream. A lookup that fails is listed in `Loss.unchecked`.

    With `is_deletion`, also list the groups and dead letters of empty streams.
    """
    by_topic: _ByTopic = {}
    for removal in removals:
        by_topic.setdefault(topic_of(removal.partition.name), []).append(removal)
    affected = {topic: own for topic, own in by_topic.items() if _count(own)}
    concerned = by_topic if is_deletion else affected
    if concerned:
        await checks.inspect_token(client)
    group_lookup = _find_group_losses(client, concerned, checks)
    group_losses, letters, states = await asyncio.gather(
        checks.run("for unread records and open jobs", group_lookup, is_output=True),
        checks.run("for open dead letters", _count_letters(client, concerned, checks)),
        _find_states(client, affected, checks),
    )

    def loss_of(topic: str, own: list[Removal]) -> Loss:
        lost = (group_losses or {}).get(topic, _GroupLosses())
        own_letters = (letters or {}).get(topic, _LetterLosses())
        at_risk = sorted(lost.worst_case - lost.unread)
        return Loss(
            records=_count(own),
            unread=dict(sorted((+lost.unread).items())),
            is_exact=states.get(topic) != "compacted",
            is_upper_bound=all(removal.is_upper_bound for removal in own),
            total=_count([removal_of_all(removal.partition) for removal in own]),
            partitions=_names_if_partial([removal.partition for removal in own]),
            at_risk={group: lost.worst_case[group] for group in at_risk},
            open_jobs=dict(sorted((+lost.open_jobs).items())),
            dead_letters=own_letters.lost,
            letters_elsewhere=dict(sorted(own_letters.elsewhere.items())),
            state=states.get(topic),
            groups=None if group_losses is None else sorted(lost.groups),
            unchecked=checks.unchecked,
        )

    return {topic: loss_of(topic, own) for topic, own in by_topic.items()}


async def find_deletion_losses(
    client: AsyncClient, topics: Topics, checks: Checks
) -> dict[str, Loss]:
    """Return the loss of each stream that can be deleted."""
    mutable = [each for each in chain(*topics.values()) if not each.config.get("immutable")]
    return await find_losses(client, [*map(removal_of_all, mutable)], checks, is_deletion=True)


def _count(removals: list[Removal]) -> int:
    return sum(removal.count_from() for removal in removals)


def _names_if_partial(partitions: list[StreamInfo]) -> list[str]:
    first = partitions[0]
    if is_bare(first.name) or len(partitions) == len(first.partitions):
        return []
    return [each.name for each in partitions]


async def _find_states(
    client: AsyncClient, by_topic: _ByTopic, checks: Checks
) -> dict[str, StateKind]:
    indexes: dict[str, list[IndexInfo]] = {}
    if others := [topic for topic, own in by_topic.items() if not is_compacted(own[0].partition)]:
        lookup = indexes_by_stream(client, others)
        indexes = await checks.run("for streams of eventsourcing applications", lookup) or {}
    return state_kinds([removal.partition for removal in chain(*by_topic.values())], indexes)


async def _count_letters(
    client: AsyncClient, by_topic: _ByTopic, checks: Checks
) -> dict[str, _LetterLosses]:
    """Count the open dead letters that each stream loses at most, and those of its jobs."""
    if not by_topic:
        return {}
    if checks.is_rationed:  # the counts cover all streams, and a letter can be large
        checks.omit("for open dead letters")
        return {}
    counted = await count_open_letters(client)
    if not counted.is_complete:
        checks.unchecked.append("for all open dead letters: the node is still counting them")
    open_letters = {stored_name(each.stream): each.open for each in counted.streams}
    losses = {topic: _LetterLosses() for topic in by_topic}
    partitions = {stored_name(removal.partition.name) for removal in chain(*by_topic.values())}
    for letters in counted.streams:
        for source in letters.sources:
            if (origin := stored_name(source.origin)) in partitions:
                losses[topic_of(origin)].elsewhere[letters.stream] += source.open

    async def add(removal: Removal) -> None:
        name = stored_name(removal.partition.name)
        count = min(open_letters.get(name, 0), removal.count_from())
        if count and await _may_reach_open_letter(client, removal):
            losses[topic_of(name)].lost += count

    await map_concurrently(add, (each.worst_case for each in chain(*by_topic.values())))
    return losses


async def _may_reach_open_letter(client: AsyncClient, removal: Removal) -> bool:
    """Look for the first open letter, with at most one request."""
    from ...client.api.dead_letters import Selection  # `cute stream ls` must start quickly

    if removal.before == removal.partition.high_watermark:
        return True
    selection = Selection(public_name(removal.partition.name), until=removal.before)
    async with aclosing(dead_letter_pages(client, selection, limit=1)) as pages:
        page = await anext(pages, None)
    return page is not None and (bool(page.letters) or page.next_offset is not None)


async def _find_group_losses(
    client: AsyncClient, by_topic: _ByTopic, checks: Checks
) -> dict[str, _GroupLosses]:
    all_readers = {} if checks.is_rationed else await find_readers(client, by_topic)
    if len(all_readers) > SUBSCRIBED_STREAMS_MAX:
        checks.unchecked.append(
            f"for Kafka groups without a commit beyond the first {SUBSCRIBED_STREAMS_MAX} streams"
        )
    losses = {topic: _GroupLosses() for topic in by_topic}

    async def add_losses(topic: str) -> None:
        lost = losses[topic]
        nonempty = [removal for removal in by_topic[topic] if removal.count_from()]
        for removal in nonempty or by_topic[topic][:1]:
            name, worst_case = stored_name(removal.partition.name), removal.worst_case
            if checks.is_rationed:
                readers = await _slowest_readers(client, name, checks)
            else:
                readers = all_readers[topic]
            lost.groups.update(readers)
            for group, positions in readers.items() if nonempty else ():
                offset = await _first_unread(client, positions, removal.partition)
                at_risk = worst_case.count_from(offset)
                lost.unread[group] += removal.count_from(offset)
                lost.worst_case[group] += at_risk
                lost.open_jobs[group] += open_jobs_among(positions.get(name), at_risk)

    if checks.is_rationed:  # concurrent requests would all be admitted before the quota applies
        for topic in by_topic:
            await add_losses(topic)
    else:
        await map_concurrently(add_losses, by_topic)
    return losses


async def _slowest_readers(client: GroupCalls, partition: str, checks: Checks) -> Readers:
    groups = await most_lagging_groups(client, BRIEF_POSITIONS, partition=public_name(partition))
    if sum(len(group.streams) for group in groups) == BRIEF_POSITIONS:
        checks.omit(BEYOND_BRIEF)
    return {
        group.name: {stored_name(each.stream): each for each in group.streams} for group in groups
    }


async def _first_unread(
    client: AsyncClient, positions: dict[str, GroupPosition], partition: StreamInfo
) -> int:
    """Return the first offset that a group with these positions in its stream still needs."""
    name = stored_name(partition.name)
    patterns = [*filter(is_global_order, positions)]
    first_unread = partition.high_watermark
    if name in positions:
        first_unread = positions[name].offset or 0
    elif not patterns:  # the group reads this stream, and has not committed in this partition
        first_unread = 0
    for pattern in patterns:
        if positions[pattern].lag and Patterns(order_patterns(pattern)).match(name):
            offset = await offset_after(client, partition, positions[pattern].offset or 0)
            first_unread = min(first_unread, offset)
    return first_unread


async def offset_after(
    client: AsyncClient, partition: StreamInfo, index: int, within: str | None = None
) -> int:
    """Return the offset of the partition's first record after a position in the global order."""
    name = public_name(partition.name)
    while True:
        page = await client.read_log_page(name, index, within=within, limit=1)
        if page.records:
            return page.records[0].offset
        if not page.more or page.next <= index:
            return partition.high_watermark
        index, within = page.next, None
