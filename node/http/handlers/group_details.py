"""The fields that `waits=1` and `unread=1` add to groups, within the bounds of one response."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from cute_logger.common.partitions import stored_partition
from cute_logger.replication.api.monitoring.waiting_times import ReadBudget
from cute_logger.replication.model.types import GroupInfo, GroupPosition, KafkaMember
from cute_logger.replication.runtime.steps import next_step

from ..request import Request

NAMES_MAX: Final = 100_000
"""Number of partitions' names after which a response gets no further lists of them."""
_READ_S: Final = 2.0
"""Time that a request may spend on reads."""
_STEP_ROWS: Final = 4_000
_ROWS_PER_WAIT: Final = 20


class GroupDetails:
    """Adds waiting times, unread partitions and members' partitions to a response's groups."""

    def __init__(self, request: Request, positions_max: int, *, has_waits: bool) -> None:
        """After `positions_max` positions, further groups are returned unchanged."""
        self._has_waits = has_waits
        self._caller = request.caller
        self._replica = request.context.live_replica()
        self._coverage = self._replica.applications.new_coverage()
        self._budget = ReadBudget(_READ_S, _READ_S)
        self._positions_left = positions_max
        self._names_left = NAMES_MAX
        self._step_rows = 0

    async def add_to(self, info: GroupInfo) -> GroupInfo:
        if self._positions_left <= 0:
            return info
        self._positions_left -= len(info.streams)
        positions = [await self._with_unread(each) for each in info.streams]
        if not self._has_waits:
            return replace(info, streams=positions)
        positions = [await self._with_wait(each) for each in positions]
        members = [await self._with_partitions(info.name, each) for each in info.members]
        return replace(info, streams=positions, members=members)

    async def _with_wait(self, position: GroupPosition) -> GroupPosition:
        await self._charge(_ROWS_PER_WAIT)
        return await self._replica.applications.with_wait(position, self._budget)

    async def _with_unread(self, position: GroupPosition) -> GroupPosition:
        if self._names_left <= 0:
            return position
        for rows in self._coverage.load(position.stream):
            await self._charge(1 + rows)
        unread = self._coverage.unread(position.group, position.stream)
        self._names_left -= len(unread)
        await self._charge(1 + len(unread) + self._coverage.pattern_rows(position.group))
        return replace(position, unread_partitions=unread) if unread else position

    async def _with_partitions(self, group: str, member: KafkaMember) -> KafkaMember:
        metadata = self._replica.group_metadata.all().get(group)
        if metadata is None or self._names_left <= 0:
            return member
        if (owned := metadata.partitions_of(member.id)) is None:
            return member
        self._names_left -= len(owned)
        await self._charge(1 + len(owned))
        topics = {topic for topic, _ in owned}
        visible = {topic for topic in topics if self._caller.may("read", stream=topic)}
        names = [stored_partition(topic, number) for topic, number in owned if topic in visible]
        return replace(member, partitions=[*map(self._replica.topics.public_name, names)])

    async def _charge(self, rows: int) -> None:
        """Count work, and pause if the step is full. Raises NotReady."""
        self._step_rows += rows
        if self._step_rows >= _STEP_ROWS:
            self._step_rows = 0
            await next_step()
            self._replica.reads.check_synced()
