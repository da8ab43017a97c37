"""Altering and declaring streams: how their settings differ from the requested ones.

This module uses the nodes' definitions of the settings, which are slow to import.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from ...client.errors import StreamExists, UnknownStream
from ...client.internal import require_latest_state
from ...client.parameters.arguments import checked_stream
from ...common.partitions import is_bare, topic_of
from ...node.removal_estimates import removes_more
from ...node.stream_settings import (
    STREAM_SETTINGS,
    StreamConfigError,
    complete_stream_config,
    format_setting,
    minutes_for_m,
    parse_stream_config,
    with_defaults,
)
from ...replication.state.settings import (
    SEGMENT_MS,
    conflicting_setting,
    forbidden_change,
    has_compact_policy,
    partitioner_of,
    with_segment_default,
)
from .calls import Checks, Effort, Outcome, apply_each, map_concurrently
from .losses import NO_LOSS, Loss, find_losses
from .retention import affects_retention, estimate_removal
from .selection import named_topics, required_topics
from .state_streams import STATE_REASONS, find_state_kinds

if TYPE_CHECKING:
    from ...client import AsyncClient, StreamInfo
    from ...replication.model.types import StreamConfig

DEFAULTS: Final = with_defaults({})
IDLE_SETTING: Final = "delete.idle.ms"
_REMOVED: Final = "which records the new settings remove"


class Change(NamedTuple):
    setting: str
    old: int | str | bool
    new: int | str | bool

    def __str__(self) -> str:
        old, new = (value_text(self.setting, value) for value in (self.old, self.new))
        return f"{self.setting}: {old} → {new}"


@dataclass(frozen=True, slots=True)
class StreamPlan:
    """The changes to one stream."""

    name: str
    partitions: list[StreamInfo]
    """The stream as it is; empty if it has to be created."""
    changes: list[Change]
    refusal: str | None = None
    """The reason why the changes cannot be made."""
    loss: Loss = NO_LOSS

    @property
    def differs(self) -> bool:
        return bool(self.changes) or not self.partitions

    @property
    def will_change(self) -> bool:
        return self.differs and self.refusal is None

    @property
    def new_values(self) -> StreamConfig:
        return {change.setting: change.new for change in self.changes}

    @property
    def is_compacted(self) -> bool:
        """True if the existing stream is compacted after the changes."""
        return has_compact_policy({**self.partitions[0].config, **self.new_values})

    @property
    def moves_keys(self) -> bool:
        """True if a topic with records gets another hash in place of its own."""
        if len(self.partitions) < 2 or partitioner_of(self.new_values) is None:
            return False
        has_records = any(each.log_start_offset < each.high_watermark for each in self.partitions)
        return has_records and partitioner_of(self.partitions[0].config) is not None


def value_text(setting: str, value: int | str | bool) -> str:
    """Return a setting's value as `--config` takes it."""
    if isinstance(value, bool) or setting not in STREAM_SETTINGS:
        return str(value).lower()
    return format_setting(setting, value)


def resolve_defaults(given: StreamConfig) -> StreamConfig:
    """Replace each value `default` by the setting's default."""
    return {
        name: DEFAULTS.get(name, value) if value == "default" else value
        for name, value in given.items()
    }


def defaults_for(config: StreamConfig) -> StreamConfig:
    """Return `DEFAULTS`, with the default `segment.ms` if a stream's description shows it."""
    shows_default = with_segment_default({**config, SEGMENT_MS: -1}) == config
    return {**DEFAULTS, SEGMENT_MS: config[SEGMENT_MS]} if shows_default else DEFAULTS


def differences(config: StreamConfig, requested: StreamConfig) -> list[Change]:
    """Return the changes that give `config` the parsed values in `requested`."""
    current = with_defaults(config)
    shown = with_segment_default({**current, **requested})
    return [
        Change(name, current[name], new)
        for name, new in requested.items()
        if current[name] not in (new, shown[name])
    ]


def drift(stream: StreamInfo, given: StreamConfig) -> list[Change]:
    """Return the settings of an accepted creation that the stream no longer has."""
    try:
        return differences(stream.config, parse_stream_config(minutes_for_m(given)))
    except StreamConfigError:  # the node is newer than this command
        return []


async def plan_alterations(
    client: AsyncClient, pattern: str, given: StreamConfig
) -> list[StreamPlan]:
    """Plan to alter the matching streams. Raises UnknownStream; ValueError for invalid input."""
    plans = await _protect_state(client, pattern, await _plan_changes(client, pattern, given))
    return await _with_losses(client, plans, Checks(Effort.PATIENT))


async def check_alteration(client: AsyncClient, name: str, given: StreamConfig) -> list[StreamPlan]:
    """Return the plan for warnings about the alteration of one stream; none if it is harmless."""
    if not affects_retention(given) and IDLE_SETTING not in given:
        return []
    checks = Checks(Effort.BRIEF)
    plans = await checks.run(_REMOVED, _plan_changes(client, name, given))
    if plans is None:
        return [StreamPlan(name, [], [], loss=replace(NO_LOSS, unchecked=checks.unchecked))]
    return await _with_losses(client, plans, checks)


async def _plan_changes(client: AsyncClient, pattern: str, given: StreamConfig) -> list[StreamPlan]:
    if not is_bare(pattern):
        whole = topic_of(pattern)
        raise ValueError(f"{pattern} names partitions, which share their settings: use {whole}")
    requested = _parse(given)
    await require_latest_state(client)
    plans = []
    for name, partitions in (await required_topics(client, pattern)).items():
        config = with_defaults(partitions[0].config)
        changes = differences(config, requested)
        plans.append(StreamPlan(name, partitions, changes, _refusal(config, requested)))
    return plans


async def _protect_state(
    client: AsyncClient, pattern: str, plans: list[StreamPlan]
) -> list[StreamPlan]:
    """Refuse settings that remove records of a stream with state, if only a wildcard selects it."""
    named = named_topics(pattern)
    endangered = [
        plan.partitions[0]
        for plan in plans
        if plan.will_change
        and plan.name not in named
        and removes_more(plan.partitions[0].config, plan.new_values)
    ]
    refusals = {
        name: f"{STATE_REASONS[kind]}, and would lose state: to alter it, name it in full"
        for name, kind in (await find_state_kinds(client, endangered)).items()
    }
    return [replace(plan, refusal=refusals.get(plan.name, plan.refusal)) for plan in plans]


async def _with_losses(
    client: AsyncClient, plans: list[StreamPlan], checks: Checks
) -> list[StreamPlan]:
    changes = [
        (each, plan.new_values) for plan in plans if plan.will_change for each in plan.partitions
    ]
    estimates = map_concurrently(lambda change: estimate_removal(client, *change), changes)
    removals = await checks.run(_REMOVED, estimates, is_output=True)
    losses = await find_losses(client, removals or [], checks)
    unknown = replace(NO_LOSS, unchecked=checks.unchecked)
    return [
        replace(plan, loss=replace(losses.get(plan.name, unknown), is_exact=False))
        for plan in plans
    ]


async def apply_alterations(
    client: AsyncClient, plans: Sequence[StreamPlan], recreated: Collection[str] = ()
) -> Outcome:
    """Alter the streams that differ, except the `recreated` ones."""
    refusals = {plan.name: plan.refusal for plan in plans if plan.refusal is not None}
    refusals |= dict.fromkeys(recreated, "it was recreated after the listing")
    values = {
        plan.name: plan.new_values for plan in plans if plan.differs and plan.name not in refusals
    }
    outcome = await apply_each(lambda name: client.alter_stream(name, values[name]), values)
    outcome.failed |= refusals
    return outcome


async def plan_declaration(
    client: AsyncClient, name: str, given: StreamConfig, partitions: int | None
) -> StreamPlan:
    """Plan to create a stream, or to alter the `given` settings. Raises ValueError."""
    try:
        (plan,) = await plan_alterations(client, checked_stream(name), given)
    except UnknownStream:
        changes = differences(DEFAULTS, complete_stream_config(given))
        if partitions is not None and partitions > 1:
            changes.append(Change("partitions", 1, partitions))
        return StreamPlan(name, [], changes)
    count = len(plan.partitions)
    if partitions is None or partitions == count:
        return plan
    refusal = f"expected {partitions} partitions, got {count}"
    if partitions > count:
        refusal += f"; `cute stream alter {name} --partitions {partitions}` adds them"
    changes = [*plan.changes, Change("partitions", count, partitions)]
    return StreamPlan(name, plan.partitions, changes, refusal)


async def declare_stream(
    client: AsyncClient, name: str, given: StreamConfig, partitions: int | None
) -> tuple[StreamInfo, StreamPlan]:
    """Create a stream, or alter the `given` settings; return it, and the plan that was applied.

    Raises StreamExists if it cannot be changed that way.
    """
    plan = await plan_declaration(client, name, given, partitions)
    if not plan.partitions:
        with suppress(StreamExists):  # another client has just created it
            return await client.create_stream(name, given, partitions=partitions), plan
        plan = await plan_declaration(client, name, given, partitions)
    if plan.refusal is not None:
        raise StreamExists(f"{name} was not altered: {plan.refusal}")
    if plan.changes:
        return await client.alter_stream(name, plan.new_values), plan
    return await client.stream(name), plan


def _parse(given: StreamConfig) -> StreamConfig:
    try:
        return parse_stream_config(given)
    except StreamConfigError as error:
        raise ValueError(f"{error.name}: {error}") from error


def _refusal(config: StreamConfig, requested: StreamConfig) -> str | None:
    if (setting := forbidden_change(config, requested)) is not None:
        return f"it is immutable, so {setting} cannot be changed"
    conflict = conflicting_setting({**config, **requested})
    return None if conflict is None else conflict[1]
