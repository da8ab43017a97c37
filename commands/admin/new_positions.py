"""Carrying a group's progress to a new position: another pattern, or to or from a pattern."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from ...client.errors import InvalidRequest, LeaseLost
from ...client.internal import commit_metadata, require_latest_state
from ...client.partitions import first_partition, stored_name
from ...common.patterns import Patterns
from ...replication.model.patterns import is_global_order
from .calls import map_concurrently
from .group_moves import MovePlan, holder_text, kafka_conflict, last_index, plan_move
from .losses import offset_after
from .selection import public_name

if TYPE_CHECKING:
    from ...client import AsyncClient, GroupInfo, GroupPosition, StreamInfo


class _Point(NamedTuple):
    """A position in the global order, as a group commits it; later ones sort higher."""

    index_done: int
    metadata: str = ""

    async def offset_in(self, client: AsyncClient, partition: StreamInfo) -> int:
        within = self.metadata.partition("/")[2] or None
        return await offset_after(client, partition, self.index_done, within)


class _Progress(NamedTuple):
    """A group's progress in one partition."""

    partition: StreamInfo
    offset: int
    """Offset of the first record that it has not processed."""
    point: _Point | None
    """The position on a pattern from which `offset` comes, if any."""


@dataclass(frozen=True, slots=True)
class Continuation:
    plan: MovePlan
    skipped_streams: list[str]
    """The partitions that are new to the group, and have records before the new position."""


async def plan_continuation(client: AsyncClient, name: str, target: str) -> Continuation:
    """Plan the commits by which the group `name` continues in `target` from its other positions.

    Raises UnknownGroup; LeaseLost while their consumers run; InvalidRequest if the group would
    repeat or skip a record of a stream that it has read.
    """
    await require_latest_state(client)
    group = await client.group(name)
    partitions = await client.streams(target.removeprefix("@"))
    committed = {
        stored_name(each.stream): each for each in group.streams if each.offset is not None
    }
    if target in committed and is_global_order(target):
        raise InvalidRequest(f"group {name} already has a position on {target}")
    if not is_global_order(target):
        partitions = [each for each in partitions if each.name not in committed]
    patterns = [
        (Patterns(key[1:]), each) for key, each in committed.items() if is_global_order(key)
    ]

    points = {
        each.stream: _Point(each.offset or 0, await commit_metadata(client, name, each.stream))
        for _, each in patterns
    }

    async def progress_in(partition: StreamInfo) -> _Progress | None:
        sources = [position for pattern, position in patterns if pattern.match(partition.name)]
        if partition.name in committed:
            sources.append(committed[partition.name])
        return await _furthest(client, group, partition, sources, points)

    known = [*filter(None, await map_concurrently(progress_in, partitions))]
    if not known:
        raise InvalidRequest(
            f"group {name} has nothing to continue in {target}: it has its own position there, or"
            " no other position covers it"
        )
    if members := await kafka_conflict(client, name, [each.partition.name for each in known]):
        raise LeaseLost(f"{name} was not moved: {members}")
    covered = {each.partition.name for each in known}
    others = [each for each in partitions if each.name not in covered]
    if is_global_order(target):
        return await _continue_on_pattern(client, name, target, known, others)
    offsets = {public_name(each): each.log_start_offset for each in others}
    offsets |= {public_name(each.partition): each.offset for each in known}
    return Continuation(await plan_move(client, name, offsets), [])


async def _furthest(
    client: AsyncClient,
    group: GroupInfo,
    partition: StreamInfo,
    sources: list[GroupPosition],
    points: dict[str, _Point],
) -> _Progress | None:
    found = []
    for position in sources:
        _check_complete(group, position)
        point = points.get(position.stream)
        offset = await point.offset_in(client, partition) if point else position.offset or 0
        found.append(_Progress(partition, offset, point))
    return max(found, key=lambda each: each.offset, default=None)


def _check_complete(group: GroupInfo, position: GroupPosition) -> None:
    """Raise unless the position is at rest, and its offset is all there is to know about it."""
    if holder := holder_text(position):
        raise LeaseLost(f"{group.name} was not moved: {holder}")
    if (jobs := position.jobs) is not None and (jobs.free or jobs.delayed or jobs.blocked):
        raise InvalidRequest(
            f"group {group.name} has open jobs in {position.stream}: let its workers finish"
        )
    if position.stream in group.gaps or (position.offset or 0) < position.log_start_offset:
        raise InvalidRequest(
            f"records of {position.stream} were removed before group {group.name} read them: move"
            " that position past them first"
        )


async def _continue_on_pattern(
    client: AsyncClient, group: str, target: str, known: list[_Progress], others: list[StreamInfo]
) -> Continuation:
    points = await map_concurrently(lambda progress: _point_after(client, progress), known)
    point = max(points)
    offsets = await map_concurrently(lambda each: point.offset_in(client, each.partition), known)
    behind = [
        own
        for own, progress, offset in zip(points, known, offsets, strict=True)
        if offset > progress.offset
    ]
    if behind:
        index = max(0, min(behind).index_done - 1)
        raise InvalidRequest(
            f"the progress of group {group} is not one point in the order of {target}. Let its"
            " consumers reach the end of their streams, or accept that it repeats some records,"
            f" and commit {index}"
        )
    plan = await plan_move(client, group, {target: point.index_done})
    starts = await map_concurrently(lambda partition: point.offset_in(client, partition), others)
    skipped = [
        public_name(partition)
        for partition, start in zip(others, starts, strict=True)
        if start > partition.log_start_offset
    ]
    return Continuation(replace(plan, metadata=point.metadata), skipped)


async def _point_after(client: AsyncClient, progress: _Progress) -> _Point:
    """Return a point that follows the processed records. For an offset, bisect to the first."""
    if progress.point is not None:
        return progress.point
    partition = progress.partition
    low, high = 0, await last_index(client, first_partition(partition.name))
    while low < high:
        middle = (low + high) // 2
        if await offset_after(client, partition, middle) < progress.offset:
            low = middle + 1
        else:
            high = middle
    return _Point(low)
