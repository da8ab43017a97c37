"""Trimming all partitions of one or more streams."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from itertools import chain
from typing import TYPE_CHECKING

from ...client.errors import BeyondHighWatermark, InvalidRequest
from ...client.internal import require_latest_state
from ...client.partitions import OFFSET_REASON, partition_required
from ...common.moments import END_MS, SECONDS_END, looks_like_seconds, moment_text
from ...common.partitions import public_name, topic_of
from .calls import Checks, Effort, Outcome, apply_each, map_concurrently
from .losses import Loss, Removal, find_losses
from .selection import named_topics, required_topics
from .state_streams import STATE_REASONS, StateKind, find_state_kinds

if TYPE_CHECKING:
    from ...client import AsyncClient, StreamInfo


class OnState(Enum):
    """The treatment of streams that hold state."""

    PROTECT = auto()
    """Leave out those that a wildcard selects, and refuse to remove records of a named one."""
    SKIP = auto()
    INCLUDE = auto()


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
    client: AsyncClient, pattern: str, timestamp: int, on_state: OnState
) -> TrimPlan:
    """Plan to trim each partition up to its first record at or after a time.

    Raises UnknownStream; InvalidRequest for a named stream that holds state, and for recent records
    with timestamps in seconds.
    """
    await require_latest_state(client)
    topics = await required_topics(client, pattern)

    async def removal_of(partition: StreamInfo) -> Removal:
        if timestamp == END_MS:
            return Removal(partition, partition.high_watermark)
        offset = await client.offset_at(public_name(partition.name), timestamp)
        return Removal(partition, offset)

    selected = await map_concurrently(removal_of, chain(*topics.values()))
    plan = await _plan(client, pattern, selected, on_state)
    if SECONDS_END <= timestamp < END_MS:
        removals = [each for each in plan.removals if each.count_from()]
        await map_concurrently(lambda each: _check_unit(client, each, timestamp), removals)
    return plan


async def _check_unit(client: AsyncClient, removal: Removal, cut_off: int) -> None:
    """Raise InvalidRequest if the last removed record seems old only for a time in seconds."""
    name = removal.partition.name
    page = await client.read_page(public_name(name), removal.before, order="desc", limit=1)
    for record in page.records:
        if looks_like_seconds(seconds := record.timestamp or 0) and seconds * 1000 >= cut_off:
            raise InvalidRequest(
                f"nothing was trimmed, because {name} has timestamps in seconds instead of"
                f" milliseconds: offset {record.offset} counts as from 1970, but seems to be from"
                f" {moment_text(seconds * 1000)}. Trim that partition by offset"
            )


async def plan_trim_to_offset(
    client: AsyncClient, name: str, before: int, on_state: OnState
) -> TrimPlan:
    """Plan to trim one partition.

    Raises UnknownStream, BeyondHighWatermark, PartitionRequired; InvalidRequest if it holds state.
    """
    removal = await _removal_below(client, name, before)
    return await _plan(client, name, [removal], on_state)


async def check_trim(
    client: AsyncClient, name: str, before: int, on_state: OnState
) -> dict[str, Loss]:
    """Return the loss for a warning about the trim of one partition, by its stream's name.

    Raises as `plan_trim_to_offset` does.
    """
    removal = await _removal_below(client, name, before)
    await _skipped_streams(client, name, [removal], on_state)
    return await find_losses(client, [removal], Checks(Effort.BRIEF))


async def _removal_below(client: AsyncClient, name: str, before: int) -> Removal:
    await require_latest_state(client)
    partition = await client.stream(name)
    if partition.partitions:
        raise partition_required(name, len(partition.partitions), OFFSET_REASON)
    if before > partition.high_watermark:
        raise BeyondHighWatermark(f"offset {before} does not exist yet")
    return Removal(partition, before)


async def _skipped_streams(
    client: AsyncClient, pattern: str, selected: list[Removal], on_state: OnState
) -> dict[str, StateKind]:
    """Return the streams to leave out. Raises InvalidRequest if a named one would lose state."""
    if on_state is OnState.INCLUDE:
        return {}
    # This lookup decides what is trimmed, so its failure must end the command.
    kinds = await find_state_kinds(client, [removal.partition for removal in selected])
    if on_state is OnState.SKIP:
        return kinds
    named = named_topics(pattern)
    for removal in selected:
        topic = topic_of(removal.partition.name)
        is_mutable = not removal.partition.config.get("immutable")
        if topic in kinds and topic in named and is_mutable and removal.count_from():
            raise InvalidRequest(
                f"nothing was trimmed, because the old records of {topic} are current state:"
                f" {STATE_REASONS[kinds[topic]]}. To remove them, pass --include-state"
            )
    return {topic: kind for topic, kind in kinds.items() if topic not in named}


async def _plan(
    client: AsyncClient, pattern: str, selected: list[Removal], on_state: OnState
) -> TrimPlan:
    skipped = await _skipped_streams(client, pattern, selected, on_state)
    removals = []
    immutable = set()
    for removal in selected:
        topic = topic_of(removal.partition.name)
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
            starts[name] = await client.trim(public_name(name), before, stream_id=partition.id)
        else:
            starts[name] = partition.log_start_offset

    outcome = await apply_each(trim, removals)
    outcome.failed |= dict.fromkeys(plan.immutable, "it is immutable")
    return outcome, {name: starts[name] for name in removals if name in starts}
