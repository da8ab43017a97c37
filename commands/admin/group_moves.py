"""Moving a consumer group in several partitions or streams."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...client.errors import BeyondHighWatermark, LeaseLost, UnknownGroup
from ...client.internal import most_lagging_groups, require_latest_state
from ...client.partitions import told
from ...common.units import count_text
from ...replication.model.partitions import base_stream_name
from ...replication.model.patterns import is_global_order
from .calls import Outcome, apply_each, map_concurrently
from .selection import partition_names

if TYPE_CHECKING:
    from ...client import AsyncClient, GroupInfo, GroupPosition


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


@dataclass(frozen=True, slots=True)
class MovePlan:
    group: str
    is_new: bool
    """Whether the move creates the group."""
    moves: list[Move]
    obstacles: list[str]
    """Descriptions of the running consumers that would prevent or undo a move."""
    uncovered: list[str] = field(default_factory=list)
    """The streams in which the group is moved in only some of the partitions."""

    def check(self) -> None:
        """Raise LeaseLost if a consumer is running."""
        if self.obstacles:
            raise LeaseLost(f"{self.group} was not moved: {'; '.join(self.obstacles)}")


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
    told.update(names)
    offsets = await map_concurrently(lambda name: offset_at(client, name, timestamp), names)
    return await plan_move(client, group, dict(zip(names, offsets, strict=True)))


async def offset_at(client: AsyncClient, stream: str, timestamp: int) -> int:
    """Return the offset, or on a pattern the Raft index, that makes a group resume at a time."""
    if not is_global_order(stream):
        return await client.offset_at(stream, timestamp)
    if not timestamp:
        return 0
    page = await client.read_log_page(
        stream[1:], timestamp=timestamp, limit=1, consistency="linearizable"
    )
    return page.after


async def plan_move(client: AsyncClient, group: str, offsets: dict[str, int]) -> MovePlan:
    """Plan a move to `offsets`, by stream. Raises UnknownStream, BeyondHighWatermark."""
    found = await _find_group(client, group)
    positions = [each for each in found.streams if each.stream in offsets] if found else []
    old_offsets = {position.stream: position.offset for position in positions}
    uncovered = set[str]()

    async def plan_one(name: str) -> Move:
        old, new = old_offsets.get(name), offsets[name]
        if is_global_order(name):
            stream_id = None
            start, end = 0, await _last_index(client, name[1:])
        else:
            info = await client.stream(name)
            stream_id = info.id
            start, end = info.log_start_offset, info.high_watermark
            if new > end:
                raise BeyondHighWatermark(f"offset {new} of {name} does not exist yet")
            if not offsets.keys() >= {*info.partitions}:
                uncovered.add(base_stream_name(name))
        skipped = min(new, end) - max(old or 0, start)
        return Move(name, stream_id, old, new, max(0, end - new), max(0, skipped))

    moves = await map_concurrently(plan_one, offsets)
    obstacles = [*filter(None, map(_holder_text, positions))]
    if found and found.members and (members := await kafka_conflict(client, group, offsets)):
        obstacles.append(members)
    return MovePlan(group, found is None, moves, obstacles, sorted(uncovered))


async def apply_move(client: AsyncClient, plan: MovePlan) -> Outcome:
    """Commit the planned offsets. Raises LeaseLost, before any commit, if a consumer runs."""
    plan.check()
    moves = {move.stream: move for move in plan.moves}

    async def commit(name: str) -> None:
        move = moves[name]
        await client.commit_offset(plan.group, name, move.offset, stream_id=move.stream_id)

    return await apply_each(commit, moves)


async def check_commit(client: AsyncClient, group: str, stream: str) -> tuple[bool, str | None]:
    """Return whether a commit would create the group, and its `kafka_conflict`.

    It does not fetch all of the group's positions, which could use up the token's byte quota.
    """
    await require_latest_state(client)
    if not is_global_order(stream):
        topic = base_stream_name(stream)
        if found := await client.groups(group, stream=topic):
            return False, _members_text(found[0], topic)
    return not await most_lagging_groups(client, 1, group=group), None


async def kafka_conflict(client: AsyncClient, group: str, streams: Iterable[str]) -> str | None:
    """Describe the group's Kafka members if it subscribes to, or has offsets in, one of `streams`.

    Nodes accept a commit beside them, but they keep their positions in memory.
    """
    topics = {base_stream_name(name) for name in streams if not is_global_order(name)}
    for topic in sorted(topics):
        if found := await client.groups(group, stream=topic):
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
    return bool(group.members) or any(map(_holder_text, group.streams))


def _holder_text(position: GroupPosition) -> str | None:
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


async def _last_index(client: AsyncClient, pattern: str) -> int:
    page = await client.read_log_page(pattern, order="desc", limit=1)
    return page.records[0].index if page.records else 0
