"""Switching a group to another position: another pattern, or to or from a pattern.

The positions that cover the same streams are removed, so that no program can return to them. Their
progress in any other stream becomes an offset in that stream.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from ...client.errors import InvalidRequest, LeaseLost, Refused
from ...client.internal import commit_metadata, remove_position, require_latest_state
from ...common.partitions import is_global_order, order_patterns, public_name, stored_name, topic_of
from ...common.patterns import Patterns
from .calls import Outcome, apply_each, map_concurrently
from .group_moves import (
    MovePlan,
    apply_move,
    holder_text,
    kafka_conflict,
    last_index,
    plan_move,
    plan_move_to_time,
)
from .losses import offset_after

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
    source: GroupPosition
    point: _Point | None
    """The commit from which `offset` comes, if `source` is on a pattern."""


@dataclass(frozen=True, slots=True)
class Switch:
    plan: MovePlan
    replaced: list[GroupPosition] = field(default_factory=list)
    """The positions to remove."""
    remainder: MovePlan | None = None
    """The commits that keep their progress in the streams that the new position does not cover."""
    skipped_streams: list[str] = field(default_factory=list)
    """The partitions that are new to the group, and have records before the new position."""


class _Positions:
    """A group's committed positions, and its progress under them."""

    def __init__(self, client: AsyncClient, group: GroupInfo) -> None:
        self._client = client
        self._group = group
        self._by_name = {
            stored_name(each.stream): each for each in group.streams if each.offset is not None
        }
        self._patterns = {
            name: Patterns(order_patterns(name)) for name in self._by_name if is_global_order(name)
        }
        self._points: dict[str, _Point] = {}

    async def load_points(self) -> None:
        for name in self._patterns:
            metadata = await commit_metadata(self._client, self._group.name, name)
            self._points[name] = _Point(self._by_name[name].offset or 0, metadata)

    def covering(self, partition: StreamInfo) -> list[GroupPosition]:
        names = [name for name, each in self._patterns.items() if each.match(partition.name)]
        names.append(stored_name(partition.name))
        return [self._by_name[name] for name in names if name in self._by_name]

    def replaced_by(self, target: str, partitions: Iterable[StreamInfo]) -> list[GroupPosition]:
        """Return the positions, other than `target`'s own, that cover any of its partitions."""
        found = {each.stream: each for partition in partitions for each in self.covering(partition)}
        if is_global_order(target):
            return [each for name, each in found.items() if name != target]
        return [each for name, each in found.items() if is_global_order(name)]

    def has_gap(self, position: GroupPosition) -> bool:
        is_trimmed = (position.offset or 0) < position.log_start_offset
        return is_trimmed or position.stream in self._group.gaps

    async def furthest_in(self, partition: StreamInfo) -> _Progress | None:
        return max(await self._all_in(partition), key=self._rank, default=None)

    async def lost_without(self, names: set[str], partition: StreamInfo) -> _Progress | None:
        """Return the furthest progress, if only the positions in `names` have reached it."""
        found = await self._all_in(partition)
        others = (each.offset for each in found if each.source.stream not in names)
        reached = max(others, default=-1)
        return max((each for each in found if each.offset > reached), key=self._rank, default=None)

    async def _all_in(self, partition: StreamInfo) -> list[_Progress]:
        found = []
        for source in self.covering(partition):
            point = self._points.get(source.stream)
            offset = await point.offset_in(self._client, partition) if point else source.offset
            found.append(_Progress(partition, offset or 0, source, point))
        return found

    def _rank(self, progress: _Progress) -> tuple[int, bool, _Point]:
        return progress.offset, not self.has_gap(progress.source), progress.point or _Point(0)


async def plan_continuation(client: AsyncClient, name: str, target: str) -> Switch:
    """Plan the switch by which the group `name` continues in `target` from its other positions.

    Raises UnknownGroup; LeaseLost while their consumers run; InvalidRequest if the group would
    repeat or skip a record of a stream that it has read.
    """
    await require_latest_state(client)
    positions = _Positions(client, await client.group(name))
    await positions.load_points()
    partitions = await client.streams(order_patterns(target))
    replaced = positions.replaced_by(target, partitions)
    if not replaced:
        raise InvalidRequest(
            f"group {name} has nothing to continue in {target}: no other position covers it"
        )
    await _check_stopped(client, name, replaced, partitions)
    known = [*filter(None, await map_concurrently(positions.furthest_in, partitions))]
    for progress in known:
        _check_complete(name, positions, progress)
    covered = {each.partition.name for each in known}
    others = [each for each in partitions if each.name not in covered]
    if is_global_order(target):
        plan, skipped = await _continue_on_pattern(client, name, target, known, others)
    else:
        offsets = {each.name: each.log_start_offset for each in others}
        offsets |= {each.partition.name: each.offset for each in known}
        plan, skipped = await plan_move(client, name, offsets), []
    remainder = await _plan_remainder(client, name, positions, replaced, partitions)
    return Switch(plan, replaced, remainder, skipped)


async def plan_start_over(client: AsyncClient, name: str, target: str) -> Switch:
    """Plan the switch by which the group `name` begins at the first record of `target`.

    Raises LeaseLost while the consumers of its other positions run.
    """
    plan = await plan_move_to_time(client, name, target, 0)
    if plan.is_new:
        return Switch(plan)
    positions = _Positions(client, await client.group(name))
    await positions.load_points()
    partitions = await client.streams(order_patterns(target))
    replaced = positions.replaced_by(target, partitions)
    await _check_stopped(client, name, replaced, partitions)
    remainder = await _plan_remainder(client, name, positions, replaced, partitions)
    return Switch(plan, replaced, remainder)


async def apply_switch(client: AsyncClient, switch: Switch) -> Outcome:
    """Commit the planned offsets. Raises LeaseLost, before any commit, if a consumer runs."""
    switch.plan.check()
    if switch.remainder is not None:
        outcome = await apply_move(client, switch.remainder)
        if outcome.failed or outcome.unknown:
            return outcome
    return await apply_move(client, switch.plan)


async def remove_replaced(client: AsyncClient, switch: Switch) -> Outcome:
    """Remove the positions that an applied switch replaces, unless they were used meanwhile.

    Nodes of the previous release cannot: their positions are neither `done` nor `failed`.
    """
    if not switch.replaced:
        return Outcome()
    name = switch.plan.group
    planned = {each.stream: each.committed_at for each in switch.replaced}
    await require_latest_state(client)
    current = {each.stream: each.committed_at for each in (await client.group(name)).streams}
    if used := [stream for stream, at in planned.items() if current.get(stream, at) != at]:
        return Outcome(failed=dict.fromkeys(used, "a consumer has used it meanwhile"))
    kept = set[str]()

    async def remove(stream: str) -> None:
        try:
            await remove_position(client, name, public_name(stream))
        except Refused as refusal:
            if refusal.code != "method_not_allowed":
                raise
            kept.add(stream)

    outcome = await apply_each(remove, planned)
    outcome.done = [stream for stream in outcome.done if stream not in kept]
    return outcome


async def _check_stopped(
    client: AsyncClient, group: str, replaced: list[GroupPosition], partitions: list[StreamInfo]
) -> None:
    holder = next(filter(None, map(holder_text, replaced)), None)
    if holder := holder or await kafka_conflict(client, group, [each.name for each in partitions]):
        raise LeaseLost(f"{group} was not moved: {holder}")


def _check_no_jobs(group: str, positions: list[GroupPosition]) -> None:
    for position in positions:
        if (jobs := position.jobs) is not None and (jobs.free or jobs.delayed or jobs.blocked):
            raise InvalidRequest(
                f"group {group} has open jobs in {position.stream}: let its workers finish"
            )


def _check_complete(group: str, positions: _Positions, progress: _Progress) -> None:
    """Raise InvalidRequest unless an offset is all there is to know about the progress."""
    _check_no_jobs(group, positions.covering(progress.partition))
    if positions.has_gap(progress.source):
        raise InvalidRequest(
            f"records of {progress.source.stream} were removed before group {group} read them:"
            " move that position past them first"
        )


async def _check_no_gap_in_partition(client: AsyncClient, group: str, progress: _Progress) -> None:
    """Raise InvalidRequest if a pattern's gap is in this partition: an offset would hide it."""
    partition, source = progress.partition, progress.source
    page = await client.read_log_page(public_name(partition.name), source.offset or 0, limit=1)
    if page.gaps:
        raise InvalidRequest(
            f"records of {partition.name} were removed before group {group} read them:"
            f" move its position {source.stream} past them first"
        )


async def _plan_remainder(
    client: AsyncClient,
    group: str,
    positions: _Positions,
    replaced: list[GroupPosition],
    covered: list[StreamInfo],
) -> MovePlan | None:
    """Plan commits for the progress of `replaced` outside `covered`, except in empty streams."""
    patterns = {each.stream for each in replaced if is_global_order(each.stream)}
    left = {
        each.name: each for name in patterns for each in await client.streams(order_patterns(name))
    }
    topics = {topic_of(name) for name, each in left.items() if each.high_watermark}
    for each in covered:
        left.pop(each.name, None)
    partitions = [each for name, each in left.items() if topic_of(name) in topics]
    found = await map_concurrently(partial(positions.lost_without, patterns), partitions)
    kept = [*filter(None, found)]
    for progress in kept:
        _check_no_jobs(group, positions.covering(progress.partition))
        if positions.has_gap(progress.source):
            await _check_no_gap_in_partition(client, group, progress)
    offsets = {each.partition.name: each.offset for each in kept}
    return await plan_move(client, group, offsets) if offsets else None


async def _continue_on_pattern(
    client: AsyncClient, group: str, target: str, known: list[_Progress], others: list[StreamInfo]
) -> tuple[MovePlan, list[str]]:
    """Return the move, and the `others` that have records before it."""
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
        partition.name
        for partition, start in zip(others, starts, strict=True)
        if start > partition.log_start_offset
    ]
    return replace(plan, metadata=point.metadata), skipped


async def _point_after(client: AsyncClient, progress: _Progress) -> _Point:
    """Return a point that follows the processed records. For an offset, bisect to the first."""
    if progress.point is not None:
        return progress.point
    partition = progress.partition
    low, high = 0, await last_index(client, public_name(partition.name))
    while low < high:
        middle = (low + high) // 2
        if await offset_after(client, partition, middle) < progress.offset:
            low = middle + 1
        else:
            high = middle
    return _Point(low)
