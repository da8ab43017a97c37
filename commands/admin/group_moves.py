"""Moving a consumer group in several partitions or streams."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from ...client.errors import BeyondHighWatermark, LeaseLost, UnknownGroup
from ...client.global_order.cuts import atomic_parts, offsets_at_time, offsets_of_last
from ...client.internal import most_lagging_groups, require_latest_state
from ...client.models.groups import TxCommit
from ...common.partitions import (
    is_bare,
    is_global_order,
    is_partition,
    order_patterns,
    public_name,
    stored_name,
    topic_of,
)
from ...common.patterns import Patterns
from ...common.units import count_text
from .calls import Outcome, advisory, apply_each, map_concurrently
from .losses import open_jobs_among
from .selection import partition_names
from .state_streams import is_compacted

if TYPE_CHECKING:
    from ...client import AsyncClient, GroupInfo, GroupPosition, StreamInfo


@dataclass(frozen=True, slots=True)
class Move:
    """The change of one position. On a pattern, its numbers count Raft entries."""

    stream: str
    stream_id: str | None
    old_offset: int | None
    offset: int
    lag: int
    """The lag after the move."""
    skipped: int
    """Number of retained offsets that the group has not read, and then never will."""
    is_exact: bool
    """Whether each of those offsets is an unread record."""
    open_jobs: int
    """An upper bound on the unfinished jobs among them."""
    return_offset: int
    """The offset to commit in order to return to them."""
    skips_records: bool
    """False if none of them is a record of this position: entries may be those of other streams."""


@dataclass(frozen=True, slots=True)
class Origin:
    """A position before its move."""

    stream: str
    info: StreamInfo | None
    """None on a pattern."""
    old_offset: int | None
    position: GroupPosition | None
    """The details of a position in a partition."""
    first_unread: int
    """The highest offset whose commit skips nothing."""
    end: int

    def move_to(self, offset: int) -> Move:
        info = self.info
        start = info.log_start_offset if info else 0
        reached = min(offset, self.end)
        skipped = max(0, reached - max(self.old_offset or 0, start))
        open_jobs = open_jobs_among(self.position, skipped)
        return Move(
            stream=self.stream,
            stream_id=info.id if info else None,
            old_offset=self.old_offset,
            offset=offset,
            lag=max(0, self.end - offset),
            skipped=skipped,
            is_exact=info is not None and not is_compacted(info) and not open_jobs,
            open_jobs=open_jobs,
            return_offset=start if self.old_offset is None else self.old_offset,
            skips_records=reached > self.first_unread,
        )


@dataclass(frozen=True, slots=True)
class MovePlan:
    group: str
    is_new: bool
    """Whether the move creates the group."""
    moves: list[Move]
    obstacles: list[str]
    """Descriptions of the running consumers that would prevent or undo a move."""
    unmoved_patterns: list[str] = field(default_factory=list)
    """The group's positions on patterns that cover a moved stream, but stay."""
    uncovered: list[str] = field(default_factory=list)
    """The topics in which a move of all positions leaves partitions without one."""
    metadata: str = ""
    """The metadata of the commits."""

    def check(self) -> None:
        """Raise LeaseLost if a consumer is running."""
        if self.obstacles:
            raise LeaseLost(f"{self.group} was not moved: {'; '.join(self.obstacles)}")


@dataclass(frozen=True, slots=True)
class CommitCheck:
    """The state before a single commit; see `MovePlan`."""

    origin: Origin | None
    """None if the group starts in a stream at a given offset, which needs no warning."""
    is_new: bool
    unmoved_patterns: list[str]

    def moves_to(self, offset: int) -> list[Move]:
        """Return any move to an offset, which may be that of a record that arrived since."""
        origin = self.origin
        if origin is None:
            return []
        if origin.info is not None:
            origin = replace(origin, end=max(origin.end, offset))
        return [origin.move_to(offset)]


async def plan_move_to_time(
    client: AsyncClient, group: str, stream: str | None, timestamp: int
) -> MovePlan:
    """Plan a move in all partitions of `stream`, or without one of all the group's positions.

    Raises UnknownStream; UnknownGroup only without `stream`.
    """
    await require_latest_state(client)
    if stream is None:
        names = [position.stream for position in (await client.group(group)).streams]
        if not names:
            raise UnknownGroup(f"group {group} has no committed offset: name the stream")
    elif is_global_order(stream):
        names = [stream]
    else:
        names = await partition_names(client, stream)
    uncovered = await _partly_covered(client, names) if stream is None else []
    plan = await plan_move(client, group, await _offsets_at(client, names, uncovered, timestamp))
    return replace(plan, uncovered=uncovered)


async def plan_move_in_topic(client: AsyncClient, group: str, topic: str, start: int) -> MovePlan:
    """Plan a move to a topic's beginning with 0, or with -N to its last N records."""
    await require_latest_state(client)
    offsets = await offsets_of_last(client, topic, -start) if start else {}
    names = await partition_names(client, topic)
    return await plan_move(client, group, {name: offsets.get(name, 0) for name in names})


async def _offsets_at(
    client: AsyncClient, names: Sequence[str], uncovered: Collection[str], timestamp: int
) -> dict[str, int]:
    """Return the offsets for a time: in a topic one cut, unless `names` has only a part of it."""
    cuts: dict[str, int] = {}
    if timestamp:  # the beginning includes the offsets that compaction has emptied
        topics = {topic_of(name) for name in names if is_partition(name)}
        for topic in sorted(topics.difference(uncovered)):
            cuts |= await offsets_at_time(client, topic, timestamp)

    async def find(name: str) -> int:
        return cuts[name] if name in cuts else await offset_at(client, name, timestamp)

    return dict(zip(names, await map_concurrently(find, names), strict=True))


async def _partly_covered(client: AsyncClient, names: Collection[str]) -> list[str]:
    """Return the topics of which `names` has some partitions, but not all."""
    topics = sorted({topic_of(name) for name in names if is_partition(name)})
    partitions = await map_concurrently(lambda topic: partition_names(client, topic), topics)
    return [topic for topic, own in zip(topics, partitions, strict=True) if {*own} - {*names}]


async def offset_at(client: AsyncClient, stream: str, timestamp: int) -> int:
    """Return the offset, or on a pattern the Raft index, that makes a group resume at a time."""
    if not is_global_order(stream):
        return await client.offset_at(public_name(stream), timestamp)
    if not timestamp:
        return 0
    page = await client.read_log_page(
        stream[1:], timestamp=timestamp, limit=1, consistency="linearizable"
    )
    return page.after


async def plan_move(client: AsyncClient, group: str, offsets: dict[str, int]) -> MovePlan:
    """Plan a move to `offsets`, by stream. Raises UnknownStream, BeyondHighWatermark."""
    found = await _find_group(client, group)
    positions = _positions_of(found) if found else {}
    stored = {*map(stored_name, offsets)}

    async def plan_one(name: str) -> Move:
        if is_global_order(name):
            position = positions.get(name)
            origin = await _pattern_origin(client, name, position.offset if position else None)
        else:
            info = await client.stream(public_name(name))
            origin = _partition_origin(info.name if is_bare(name) else name, info, positions)
            if offsets[name] > origin.end:
                raise BeyondHighWatermark(f"offset {offsets[name]} of {name} does not exist yet")
        return origin.move_to(offsets[name])

    moves = await map_concurrently(plan_one, offsets)
    moved = [position for name, position in positions.items() if name in stored]
    obstacles = [*filter(None, map(holder_text, moved))]
    if found and found.members and (members := await kafka_conflict(client, group, offsets)):
        obstacles.append(members)
    unmoved = _unmoved_patterns(positions, offsets)
    return MovePlan(group, found is None, moves, obstacles, unmoved)


def _positions_of(group: GroupInfo) -> dict[str, GroupPosition]:
    """Return a group's positions by their stored names."""
    return {stored_name(each.stream): each for each in group.streams}


def _partition_origin(name: str, info: StreamInfo, positions: dict[str, GroupPosition]) -> Origin:
    position = positions.get(stored_name(name))
    old = position.offset if position else None
    first_unread = max(old or 0, info.log_start_offset)
    return Origin(name, info, old, position, first_unread, info.high_watermark)


async def _pattern_origin(client: AsyncClient, name: str, old: int | None) -> Origin:
    end = await last_index(client, name[1:])
    first_unread = old or 0
    if first_unread < end:  # the entries before the next record are those of other streams
        page = await advisory(client.read_log_page(name[1:], first_unread, limit=1))
        if page is not None and page.records:
            first_unread = page.records[0].index - 1
    return Origin(name, None, old, None, first_unread, end)


def _unmoved_patterns(positions: Iterable[str], moved: Collection[str]) -> list[str]:
    partitions = [name for name in moved if not is_global_order(name)]
    staying = [name for name in positions if is_global_order(name) and name not in moved]
    return [name for name in staying if any(map(Patterns(order_patterns(name)).match, partitions))]


async def apply_move(client: AsyncClient, plan: MovePlan) -> Outcome:
    """Commit the planned offsets, those of each topic atomically.

    Raises LeaseLost, before any commit, if a consumer runs.
    """
    plan.check()
    ids = {move.stream: move.stream_id for move in plan.moves}
    offsets = {move.stream: move.offset for move in plan.moves}
    parts = {next(iter(part)): part for part in await atomic_parts(client, offsets)}

    async def commit(first: str) -> None:
        commits = [
            TxCommit(plan.group, public_name(name), offset, None, ids[name], plan.metadata)
            for name, offset in parts[first].items()
        ]
        if len(commits) > 1:
            await client.transact(commits=commits)
            return
        [only] = commits  # this request is also refused beside a Kafka member
        await client.commit_offset(
            only.group, only.stream, only.offset, stream_id=only.stream_id, metadata=only.metadata
        )

    outcome = await apply_each(commit, parts)
    return Outcome(
        sorted(name for first in outcome.done for name in parts[first]),
        {name: reason for first, reason in outcome.failed.items() for name in parts[first]},
        {name: reason for first, reason in outcome.unknown.items() for name in parts[first]},
    )


async def check_commit(
    client: AsyncClient, group: str, stream: str, *, is_to_time: bool
) -> CommitCheck:
    """Return the facts for the warnings about one commit.

    It does not fetch all of the group's positions, which could use up the token's byte quota.
    """
    await require_latest_state(client)
    positions, origin = {}, None
    if is_global_order(stream):
        old = await client.committed_offset(group, stream)
        if old is not None or is_to_time:
            origin = await _pattern_origin(client, stream, old)
    else:
        for found in await client.groups(group, stream=public_name(stream)):
            positions = _positions_of(found)
        if stored_name(stream) in positions or is_to_time:
            info = await client.stream(public_name(stream))
            origin = _partition_origin(stream, info, positions)
    is_new = not positions and not await most_lagging_groups(client, 1, group=group)
    return CommitCheck(origin, is_new, _unmoved_patterns(positions, [stream]))


async def kafka_conflict(client: AsyncClient, group: str, streams: Iterable[str]) -> str | None:
    """Describe the group's Kafka members if it subscribes to, or has offsets in, one of `streams`.

    A node refuses a single commit beside them, but not a transaction.
    """
    topics = {topic_of(name) for name in streams if not is_global_order(name)}
    for topic in sorted(topics):
        if found := await client.groups(group, stream=public_name(topic)):
            return _members_text(found[0], topic)
    return None


def _members_text(group: GroupInfo, topic: str) -> str | None:
    if not group.members:
        return None
    first = group.members[0]
    return (
        f"{group.name} has {count_text(len(group.members), 'Kafka member')}, such as"
        f" {first.client!r} at {first.host}. A member that reads {topic} ignores the new"
        " position, and will overwrite it (a killed one is listed until its session ends)"
    )


def has_consumers(group: GroupInfo) -> bool:
    """Return whether a group has a Kafka member, a lease, or a job that a worker holds."""
    return bool(group.members) or any(map(holder_text, group.streams))


def holder_text(position: GroupPosition) -> str | None:
    """Describe the consumer or workers that hold a position, if any."""
    if position.lease is not None and position.lease.expires_in_ms:
        return f"the lease on {position.stream} is held by {position.lease.member!r}"
    if position.jobs is not None and position.jobs.taken:
        return f"workers hold {count_text(position.jobs.taken, 'job')} of {position.stream}"
    return None


async def _find_group(client: AsyncClient, group: str) -> GroupInfo | None:
    try:
        return await client.group(group)
    except UnknownGroup:
        return None


async def last_index(client: AsyncClient, pattern: str) -> int:
    """Return the Raft index of the newest record in the matching streams; 0 if there is none."""
    page = await client.read_log_page(pattern, order="desc", limit=1)
    return page.records[0].index if page.records else 0
