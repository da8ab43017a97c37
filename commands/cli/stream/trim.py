"""`cute stream trim`: remove the oldest records, up to an offset or a time."""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from ....common.moments import END_MS, is_recent, looks_like_seconds, moment_text
from ....common.units import check_not_months, count_text
from ...admin.state_streams import STATE_REASONS
from ...admin.trims import (
    OnState,
    TrimPlan,
    apply_trim,
    check_trim,
    plan_trim_to_offset,
    plan_trim_to_time,
)
from ...reading.position import Position
from ..shared.changes import (
    advised_command,
    advising_partition,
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
    json_option,
    server_option,
)
from ..shared.option_types import PositionType
from ..shared.output import print_json, print_result
from .loss_warnings import loss_fields, loss_text, note_cut_off, unread_texts, warn_of_losses

if TYPE_CHECKING:
    from ....client import AsyncClient
    from ...admin.losses import Loss

_CLOCK_SKEW_MS: Final = 60_000
"""Time by which a cut-off may be ahead of this machine's clock."""


class _TrimPoint(PositionType):
    """An offset from 0 on, or a past time. Every number is an offset, however large."""

    def convert(
        self, value: str | Position, param: click.Parameter | None, ctx: click.Context | None
    ) -> Position:
        try:
            offset = int(str(value))
        except ValueError:
            return self._convert_time(str(value), param, ctx)
        if looks_like_seconds(offset) or is_recent(offset):
            seconds = offset if looks_like_seconds(offset) else offset // 1000
            print_note(f"{offset} is read as an offset; for a time, use @{seconds}")
        return Position(offset=click.IntRange(min=0).convert(offset, param, ctx))

    def _convert_time(
        self, text: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> Position:
        try:
            check_not_months(text)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        position = super().convert(text, param, ctx)
        cut_off = position.timestamp or 0
        if time.time() * 1000 + _CLOCK_SKEW_MS < cut_off < END_MS:
            reason = f"{moment_text(cut_off)} is in the future: to remove all records, use latest"
            self.fail(reason, param, ctx)
        return position


@click.command(
    epilog="Examples: cute stream trim orders --before 1000        "
    "cute stream trim 'shop-*' --before -30d --dry-run        "
    "cute stream trim orders --before latest --yes"
)
@click.argument("name", shell_complete=complete_stream_names)
@click.option(
    "--before",
    metavar="OFFSET|TIME|latest",
    type=_TrimPoint(),
    required=True,
    help="Offset or time of the first record to keep; latest empties the stream.",
)
@click.option(
    "includes_state",
    "--include-state",
    is_flag=True,
    help="Also trim compacted and event-sourcing streams, whose old records are current state.",
)
@click.option("skips_state", "--skip-state", is_flag=True, hidden=True)
@yes_option
@dry_run_option
@server_option
@json_option
@async_command
async def trim(
    name: str,
    before: Position,
    includes_state: bool,
    skips_state: bool,
    is_sure: bool,
    is_dry: bool,
    server: str | None,
    as_json: bool,
) -> int:
    """Empty a stream, or remove its oldest records.

    A number is an offset in one partition, such as orders@0 of a topic, and is applied without a
    prompt. A time or latest covers all partitions, and NAME can then be a quoted pattern. The
    command then asks first; without a terminal it requires --yes.

    Without --include-state, a wildcard leaves out compacted and event-sourcing streams, and a trim
    that names one is refused.

    Warnings name the cut-off, and the unread records, open jobs and dead letters that are lost.

    The records become unreadable immediately and permanently. Their bytes stay on disk, and in new
    backups, until all records of their segment are trimmed or expired.
    """
    on_state = _on_state(includes_state=includes_state, skips_state=skips_state)
    async with connected_client(server) as client:
        if before.timestamp is not None:
            plan = await plan_trim_to_time(client, name, before.timestamp, on_state)
        else:
            offset = before.offset or 0
            with advising_partition(partial(_offset_advice, offset, is_dry=is_dry)):
                if not (is_dry or skips_state):
                    await _trim_one(client, name, offset, on_state, as_json=as_json)
                    return 0
                plan = await plan_trim_to_offset(client, name, offset, on_state)
        records = count_text(plan.records, "record")
        if is_dry:
            text = "\n".join([*_plan_lines(plan), f"{records} would be removed"])
            print_result(_plan_fields(plan), text, as_json=as_json)
        _warn(before, plan.losses)
        _note_kept_streams(plan)
        if is_dry:
            return 0
        if plan.records and before.timestamp is not None and not is_sure:
            require_consent(client, f"permanently remove {records} of {name}")
        outcome, starts = await apply_trim(client, plan)
    if as_json:
        print_json(_plan_fields(plan) | {"log_start_offsets": starts} | failure_fields(outcome))
    else:
        for partition, start in starts.items():
            print(f"{partition} begins at offset {start}")
        if plan.records and before.timestamp != END_MS:
            _note_kept_bytes("a retained record")
    return report_failures(outcome, "trimmed")


def _on_state(*, includes_state: bool, skips_state: bool) -> OnState:
    if includes_state and skips_state:
        raise click.UsageError("--include-state cannot be used with --skip-state")
    if includes_state:
        return OnState.INCLUDE
    return OnState.SKIP if skips_state else OnState.PROTECT


def _offset_advice(offset: int, partition: str, *, is_dry: bool) -> str:
    options = ["--before", str(offset), *["--dry-run"] * is_dry]
    command = advised_command("stream trim", [partition], options)
    return f"--before TIME or latest covers all partitions. For the first: {command}"


async def _trim_one(
    client: AsyncClient, name: str, before: int, on_state: OnState, *, as_json: bool
) -> None:
    losses = await check_trim(client, name, before, on_state)
    start = await client.trim(name, before)
    result = {"name": name, "log_start_offset": start}
    print_result(result, f"{name} begins at offset {start}", as_json=as_json)
    _warn(Position(offset=before), losses)
    if start and not as_json:
        _note_kept_bytes(f"offset {start}")


def _warn(before: Position, losses: dict[str, Loss]) -> None:
    if before.timestamp == END_MS:
        print_note("the cut-off is the present end of each partition")
    elif before.timestamp:
        note_cut_off(before.timestamp)
    elif any(loss.records for loss in losses.values()):
        print_note(f"the cut-off is offset {before.offset}")
    warn_of_losses(losses)


def _note_kept_streams(plan: TrimPlan) -> None:
    for name, kind in plan.skipped.items():
        print_note(f"{name} is skipped: {STATE_REASONS[kind]}; --include-state trims it")
    for name in plan.immutable:
        print_note(f"{name}: immutable, will be kept")


def _note_kept_bytes(first_kept: str) -> None:
    print(
        f"only whole segments are deleted: trimmed records that share a segment with {first_kept}"
        " stay on disk and in new backups until a trim or retention removes the rest",
        file=sys.stderr,
    )


def _plan_lines(plan: TrimPlan) -> list[str]:
    lines = [
        "\n  ".join([f"{name}: {loss_text(loss)}", *unread_texts(loss)])
        for name, loss in plan.losses.items()
    ]
    lines += [f"{name}: immutable, will be kept" for name in plan.immutable]
    return lines


def _plan_fields(plan: TrimPlan) -> dict[str, object]:
    return {
        "streams": [
            {"name": name, "loss": loss_fields(loss)} for name, loss in plan.losses.items()
        ],
        "before": {removal.partition.name: removal.before for removal in plan.removals},
        "immutable": plan.immutable,
        "skipped": plan.skipped,
    }
