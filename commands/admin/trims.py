"""Trimming all partitions of one or more streams."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import chain
from typing import TYPE_CHECKING

from ...client.errors import BeyondHighWatermark
from ...client.internal import indexes_by_stream, require_latest_state
from ...common.moments import END_MS
from ...replication.model.partitions import base_stream_name
from .calls import Checks, Effort, Outcome, apply_each, map_concurrently
from .losses import NO_LOSS, Loss, Removal, find_losses
from .selection import fold_partitions, required_topics
from .state_streams import StateKind, state_kinds

if TYPE_CHECKING:
    from ...client import AsyncClient, StreamInfo


@dataclass(frozen=True, slots=True)
class TrimPlan:
    """The offsets of a trim. They are fixed, so records that arrive after a preview are kept."""

    removals: list[Removal]
    losses: dict[str, Loss]
    """The loss of each selected stream that may be trimmed."""
    immutable: list[str]
    """The selected streams that cannot be trimmed."""
    skipped: dict[str, StateKind]
    """The selected streams that are left out because they hold state."""

    @property
    def records(self) -> int:
        return sum(loss.records for loss in self.losses.values())


async def plan_trim_to_time(
    client: AsyncClient, pattern: str, timestamp: int, *, skips_state: bool = False
) -> TrimPlan:
    """Plan to trim each partition up to its first record at or after a time.

    Raises UnknownStream.
    """
    await require_latest_state(client)
    topics = await required_topics(client, pattern)

    async def removal_of(partition: StreamInfo) -> Removal:
        if timestamp == END_MS:
            return Removal(partition, partition.high_watermark)
        return Removal(partition, await client.offset_at(partition.name, timestamp))

    selected = await map_concurrently(removal_of, chain(*topics.values()))
    return await _plan(client, selected, skips_state=skips_state)


async def plan_trim_to_offset(
    client: AsyncClient, name: str, before: int, *, skips_state: bool = False
) -> TrimPlan:
    """Plan to trim one partition. Raises UnknownStream, BeyondHighWatermark."""
    removal = await _removal_below(client, name, before)
    return await _plan(client, [removal], skips_state=skips_state)


async def check_trim(client: AsyncClient, name: str, before: int) -> dict[str, Loss]:
    """Return the loss for a warning about the trim of one partition, by its stream's name."""
    checks = Checks(Effort.BRIEF)
    removal = await checks.run("what the trim removes", _removal_below(client, name, before))
    if removal is None:
        return {base_stream_name(name): replace(NO_LOSS, unchecked=checks.unchecked)}
    return await find_losses(client, [removal], checks)


async def _removal_below(client: AsyncClient, name: str, before: int) -> Removal:
    await require_latest_state(client)
    partition = await client.stream(name)
    if before > partition.high_watermark:
        raise BeyondHighWatermark(f"offset {before} does not exist yet")
    return Removal(partition, before)


async def _plan(client: AsyncClient, selected: list[Removal], *, skips_state: bool) -> TrimPlan:
    skipped = {}
    if skips_state:
        # This lookup decides what is trimmed, so its failure must end the command.
        partitions = [removal.partition for removal in selected]
        indexes = await indexes_by_stream(client, [*fold_partitions(partitions)])
        skipped = state_kinds(partitions, indexes)
    removals = []
    immutable = set()
    for removal in selected:
        topic = base_stream_name(removal.partition.name)
        if topic in skipped:
            continue
        if removal.partition.config.get("immutable"):
            immutable.add(topic)
        else:
            removals.append(removal)
    losses = await find_losses(client, removals, Checks(Effort.PATIENT))
    return TrimPlan(removals, losses, sorted(immutable), skipped)


async def apply_trim(client: AsyncClient, plan: TrimPlan) -> tuple[Outcome, dict[str, int]]:
    """Trim the partitions; also return their log start offsets. A recreated stream is kept."""
    removals = {removal.partition.name: removal for removal in plan.removals}
    starts: dict[str, int] = {}

    async def trim(name: str) -> None:
        partition, before, _ = removals[name]
        if before > partition.log_start_offset:
            starts[name] = await client.trim(name, before, stream_id=partition.id)
        else:
            starts[name] = partition.log_start_offset

    outcome = await apply_each(trim, removals)
    outcome.failed |= dict.fromkeys(plan.immutable, "it is immutable")
    return outcome, {name: starts[name] for name in removals if name in starts}
