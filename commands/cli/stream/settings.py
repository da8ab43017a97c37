"""`cute stream create` and `cute stream alter`.

They import `admin.settings` when they run, since it would slow down every `cute stream` command.
"""

from __future__ import annotations

import sys
import time
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

import click

from ....client.api.streams import StreamCalls
from ....client.internal import add_partitions
from ....client.models.descriptions import as_stored
from ....common.units import approx_duration, count_text
from ....replication.model.partitions import PARTITIONS_MAX
from ...admin.selection import recreated_topics
from ..shared.changes import (
    dry_run_option,
    failure_fields,
    print_note,
    report_failures,
    require_consent,
    yes_option,
)
from ..shared.connect import (
    async_command,
    complete_stream_names,
    connected_client,
    is_pattern,
    json_option,
    responding_client,
    server_option,
)
from ..shared.output import print_result
from .loss_warnings import loss_fields, loss_text, note_cut_off, unread_texts, warn_of_losses
from .partition_warnings import repeat_index_commands, warn_of_new_partitions
from .views import print_stream

if TYPE_CHECKING:
    from ....client import AsyncClient, StreamInfo
    from ....replication.model.types import StreamConfig
    from ...admin.settings import StreamPlan


def _complete_settings(_: click.Context, __: click.Parameter, incomplete: str) -> list[str]:
    from ...admin.settings import DEFAULTS

    return [f"{name}=" for name in DEFAULTS if name.startswith(incomplete)]


_config_option = partial(
    click.option,
    "settings",
    "--config",
    metavar="K=V",
    multiple=True,
    shell_complete=_complete_settings,
    help="A setting, as `cute stream info` lists them; repeatable. K=default is its default.",
)


@click.command(
    epilog="Examples: cute stream create orders --config retention.ms=7d        "
    "cute stream create orders --config retention.ms=7d --update --dry-run"
)
@click.argument("name")
@_config_option()
@click.option(
    "--partitions",
    type=click.IntRange(min=1),
    help="Number of partitions, which Kafka clients divide among consumers. Default: 1.",
)
@click.option(
    "is_update", "--update", is_flag=True, help="If the stream exists, alter the named settings."
)
@click.option(
    "is_dry",
    "--dry-run",
    is_flag=True,
    help="Only show what --update would change; exit status 1 if the stream is missing or differs.",
)
@server_option
@json_option
@async_command
async def create(
    name: str,
    settings: tuple[str, ...],
    partitions: int | None,
    is_update: bool,
    is_dry: bool,
    server: str | None,
    as_json: bool,
) -> int:
    """Create the stream NAME, or declare its settings.

    Also succeeds if the stream exists and has these settings, or was created with them.

    A deployment script declares a stream with --update, which never prompts, and detects drift with
    --dry-run. `cute index create` and `cute token create --if-missing` can be repeated too.
    """
    config = _parse_settings(settings)
    if is_update or is_dry:
        async with connected_client(server) as client:
            return await _declare(client, name, config, partitions, is_dry=is_dry, as_json=as_json)
    async with responding_client(StreamCalls, server) as creator:
        stream = await creator.create_stream(name, config, partitions=partitions)
    print_stream(stream, as_json=as_json)
    if config:
        _note_drift(stream, config)
    return 0


async def _declare(
    client: AsyncClient,
    name: str,
    config: StreamConfig,
    partitions: int | None,
    *,
    is_dry: bool,
    as_json: bool,
) -> int:
    from ...admin.settings import declare_stream, plan_declaration

    if is_dry:
        plan = await plan_declaration(client, name, config, partitions)
        print_result(_plan_fields([plan]), _preview_text(plan), as_json=as_json)
        _warn([plan])
        return 1 if plan.differs else 0
    stream, plan = await declare_stream(client, name, config, partitions)
    print_stream(stream, as_json=as_json)
    if plan.partitions and plan.changes:
        print(_plan_text(plan), file=sys.stderr)
        _warn([plan])
    return 0


def _note_drift(stream: StreamInfo, config: StreamConfig) -> None:
    from ...admin.settings import drift

    if changes := drift(stream, config):
        listed = ", ".join(map(str, changes))
        print_note(f"{stream.name} was altered since its creation; --update restores {listed}")


@click.command(
    epilog="Examples: cute stream alter orders --config retention.ms=7d        "
    "cute stream alter 'logs-*' --config retention.ms=1h --dry-run        "
    "cute stream alter orders --partitions 6 --dry-run"
)
@click.argument("name", shell_complete=complete_stream_names)
@_config_option()
@click.option(
    "--partitions",
    type=click.IntRange(1, PARTITIONS_MAX),
    metavar="N",
    help="Add partitions, to a total of N. This cannot be undone.",
)
@yes_option
@dry_run_option
@server_option
@json_option
@async_command
async def alter(
    name: str,
    settings: tuple[str, ...],
    partitions: int | None,
    is_sure: bool,
    is_dry: bool,
    server: str | None,
    as_json: bool,
) -> int:
    """Change settings of streams, or add partitions.

    Other settings keep their values. NAME can be a quoted pattern or a list, such as
    'logs-*,stock'. The changes are then listed first; without a terminal, they require --yes.

    --dry-run shows the old and new values. With or without it, the command estimates the records
    that lower retention removes, and warns of unread records, open jobs, dead letters and state.

    --partitions takes one stream. The command first says what the new partitions change for its
    keys, groups and indexes, and asks; without a terminal, it requires --yes or --dry-run.
    """
    from ...admin.settings import check_alteration, plan_alterations

    if not settings and partitions is None:
        raise click.UsageError("Missing option '--config' or '--partitions'.")
    if partitions is not None and is_pattern(name):
        raise click.UsageError(f"--partitions: expected one stream, got the pattern {name}")
    config = _parse_settings(settings)
    async with connected_client(server) as client:
        if partitions is not None:
            await _add_partitions(
                client, name, partitions, config, is_sure=is_sure, is_dry=is_dry, as_json=as_json
            )
            return 0
        if is_dry or is_pattern(name):
            plans = await plan_alterations(client, name, config)
            return await _alter_all(
                client, name, plans, is_sure=is_sure, is_dry=is_dry, as_json=as_json
            )
        plans = await check_alteration(client, name, config)
        print_stream(await client.alter_stream(name, config), as_json=as_json)
    _warn(plans)
    return 0


async def _add_partitions(
    client: AsyncClient,
    name: str,
    total: int,
    config: StreamConfig,
    *,
    is_sure: bool,
    is_dry: bool,
    as_json: bool,
) -> None:
    from ...admin.partitions import plan_partitions

    plan, effects = await plan_partitions(client, name, total, config)
    if is_dry:
        fields = _stream_fields(plan) | {"effects": None if effects is None else asdict(effects)}
        print_result({"streams": [fields]}, _preview_text(plan), as_json=as_json)
    else:
        print(_plan_text(plan), file=sys.stderr)
    _warn([plan])
    if effects is not None:
        warn_of_new_partitions(name, effects)
    if is_dry:
        return
    if effects is not None and not is_sure:
        require_consent(client, f"add {count_text(len(effects.added), 'partition')} to {name}")
    first = as_stored(plan.partitions[0])
    print_stream(await add_partitions(client, first, total, config), as_json=as_json)
    if effects is not None:
        repeat_index_commands(name, effects)


async def _alter_all(
    client: AsyncClient,
    pattern: str,
    plans: list[StreamPlan],
    *,
    is_sure: bool,
    is_dry: bool,
    as_json: bool,
) -> int:
    from ...admin.settings import apply_alterations

    topics = {plan.name: plan.partitions for plan in plans if plan.will_change}
    streams = count_text(len(topics), "stream")
    if is_dry:
        text = "\n".join(map(_preview_text, plans))
        print_result(_plan_fields(plans), f"{text}\n{streams} would be altered", as_json=as_json)
        _warn(plans)
        _note_if_nothing_is_removed(plans)
        return 0
    print("\n".join(map(_plan_text, plans)), file=sys.stderr)
    _warn(plans)
    recreated = set[str]()
    if topics and not is_sure:
        require_consent(client, f"alter {streams}")
        recreated = await recreated_topics(client, pattern, topics)
    outcome = await apply_alterations(client, plans, recreated)
    result = _plan_fields(plans) | {"altered": outcome.done} | failure_fields(outcome)
    print_result(result, f"{count_text(len(outcome.done), 'stream')} altered", as_json=as_json)
    return report_failures(outcome, "altered")


def _warn(plans: list[StreamPlan]) -> None:
    ages_ms = {int(plan.new_values.get("retention.ms", -1)) for plan in plans if plan.loss.records}
    for age_ms in ages_ms - {-1}:
        note_cut_off(time.time_ns() // 1_000_000 - age_ms)
    warn_of_losses({plan.name: plan.loss for plan in plans})
    for plan in plans:
        if plan.partitions and plan.will_change:
            _warn_of_idle_deletion(plan)
            _warn_of_new_hash(plan)


def _warn_of_idle_deletion(plan: StreamPlan) -> None:
    from ...admin.settings import IDLE_SETTING

    idle_ms = int(plan.new_values.get(IDLE_SETTING, -1))
    if idle_ms < 0:
        return
    is_empty = all(each.log_start_offset == each.high_watermark for each in plan.partitions)
    print_note(
        f"warning: {plan.name} will be deleted, with its groups' positions, once it has been empty"
        f" and unused for {approx_duration(idle_ms)}{'; it is empty now' if is_empty else ''}"
    )


def _warn_of_new_hash(plan: StreamPlan) -> None:
    if not plan.moves_keys:
        return
    effect = "new records can overtake them at Kafka's consumers"
    if plan.is_compacted:
        effect = "unless they fit the new hash, appends with keys by the topic's name are refused"
    print_note(f"warning: {plan.name}: keys move, and their records stay behind: {effect}")


def _note_if_nothing_is_removed(plans: list[StreamPlan]) -> None:
    from ...admin.retention import affects_retention

    affected = [plan for plan in plans if plan.will_change and affects_retention(plan.new_values)]
    if not affected or any(plan.loss.records or plan.loss.unchecked for plan in affected):
        return
    note = "the new settings remove no records now (an estimate)"
    if any("retention.ms" in plan.new_values for plan in affected):
        note += "; a record's age counts from its append, not from its timestamp"
    print_note(note)


def _plan_text(plan: StreamPlan) -> str:
    if not plan.differs:
        return f"{plan.name}: no change"
    lines = [f"{plan.name}:" if plan.partitions else f"{plan.name}: would be created"]
    lines += map(str, plan.changes)
    if plan.refusal is not None:
        lines.append(f"cannot be altered: {plan.refusal}")
    elif plan.new_values.get("immutable"):
        lines.append("this cannot be undone, and the stream can never be deleted")
    return "\n  ".join(lines)


def _preview_text(plan: StreamPlan) -> str:
    """Return a plan with its loss, for stdout; on stderr, the warnings describe the loss."""
    lines = [_plan_text(plan)]
    if plan.differs and plan.loss.records:
        lines.append(f"the new settings remove {loss_text(plan.loss)} (an estimate)")
        lines += unread_texts(plan.loss)
    return "\n  ".join(lines)


def _plan_fields(plans: list[StreamPlan]) -> dict[str, object]:
    return {"streams": [*map(_stream_fields, plans)]}


def _stream_fields(plan: StreamPlan) -> dict[str, object]:
    return {
        "name": plan.name,
        "exists": bool(plan.partitions),
        "changes": [change._asdict() for change in plan.changes],
        "refusal": plan.refusal,
        "loss": loss_fields(plan.loss),
    }


def _parse_settings(texts: tuple[str, ...]) -> StreamConfig:
    if not texts:
        return {}
    from ...admin.settings import resolve_defaults

    return resolve_defaults(dict(map(_parse_setting, texts)))


def _parse_setting(text: str) -> tuple[str, int | str | bool]:
    """Parse `k=v` into a name and a value; integers, true and false are converted."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise click.UsageError(f"--config: expected K=V, got {text!r}")
    if value in ("true", "false"):
        return name, value == "true"
    if not (value.removeprefix("-").isdecimal() and value.isascii()):
        return name, value
    if name.endswith(".ms") and 0 < int(value) < 60_000:
        click.echo(f"{name}={value} is {approx_duration(int(value))}", err=True)
    return name, int(value)
