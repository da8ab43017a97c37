"""Trimming all partitions of one or more streams."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

from ...client.errors import BeyondHighWatermark
from ...client.internal import require_latest_state
from ...common.moments import END_MS
from ...replication.model.partitions import base_stream_name
from .calls import Outcome, apply_each, map_concurrently
from .losses import NO_LOSS, Loss, Removal, find_losses
from .selection import required_topics

if TYPE_CHECKING:
    from ...client import AsyncClient, StreamInfo


@dataclass(frozen=True, slots=True)
class TrimPlan:
    """The offsets of a trim. They are fixed, so records that arrive after a preview are kept."""

    removals: list[Removal]
    losses: dict[str, Loss]
    """The loss of each selected stream that may be trimmed."""
    immutable: list[str]
    """The other selected streams."""

    @property
    def records(self) -> int:
        return sum(loss.records for loss in self.losses.values())


async def plan_trim_to_time(client: AsyncClient, pattern: str, timestamp: int) -> TrimPlan:
    """Plan to trim each partition up to its first record at or after a time.

    Raises UnknownStream.
    """
    await require_latest_state(client)
    topics = await required_topics(client, pattern)

    async def removal_of(partition: StreamInfo) -> Removal:
        if timestamp == END_MS:
            return Removal(partition, partition.high_watermark)
        return Removal(partition, await client.offset_at(partition.name, timestamp))

    return await _plan(client, await map_concurrently(removal_of, chain(*topics.values())))


async def plan_trim_to_offset(
    client: AsyncClient, name: str, before: int, *, is_brief: bool = False
) -> TrimPlan:
    """Plan to trim one partition; for `is_brief`, see `find_losses`.

    Raises UnknownStream, BeyondHighWatermark.
    """
    await require_latest_state(client)
    partition = await client.stream(name)
    if before > partition.high_watermark:
        raise BeyondHighWatermark(f"offset {before} does not exist yet")
    return await _plan(client, [Removal(partition, before)], is_brief=is_brief)


async def _plan(
    client: AsyncClient, selected: list[Removal], *, is_brief: bool = False
) -> TrimPlan:
    removals = []
    losses = {}
    immutable = set()
    for removal in selected:
        topic = base_stream_name(removal.partition.name)
        if removal.partition.config.get("immutable"):
            immutable.add(topic)
        else:
            removals.append(removal)
            losses[topic] = NO_LOSS
    losses |= await find_losses(client, removals, is_brief=is_brief)
    return TrimPlan(removals, losses, sorted(immutable))


async def apply_trim(client: AsyncClient, plan: TrimPlan) -> tuple[Outcome, dict[str, int]]:
    """Trim the partitions; also return their log start offsets. A recreated stream is kept."""
    removals = {removal.partition.name: removal for removal in plan.removals}
    starts: dict[str, int] = {}

    async def trim(name: str) -> None:
        partition, before = removals[name]
        if before > partition.log_start_offset:
            starts[name] = await client.trim(name, before, stream_id=partition.id)
        else:
            starts[name] = partition.log_start_offset

    outcome = await apply_each(trim, removals)
    outcome.failed |= dict.fromkeys(plan.immutable, "it is immutable")
    return outcome, {name: starts[name] for name in removals if name in starts}
