"""`cute stream trim`: remove the oldest records, up to an offset or a time."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from ...common.moments import END_MS
from ...common.units import count_text
from ..admin.calls import advisory
from ..admin.trims import TrimPlan, apply_trim, plan_trim_to_offset, plan_trim_to_time
from .changes import (
    advice_on_partitions,
    dry_run_option,
    failure_fields,
    print_note,
    report_failures,
    require_consent,
    yes_option,
)
from .connect import (
    async_command,
    complete_stream_names,
    connected_client,
    json_option,
    server_option,
)
from .option_types import Position, PositionType
from .output import print_json, print_result
from .stream_views import loss_text, unread_texts

if TYPE_CHECKING:
    from ...client import AsyncClient


class _TrimPoint(PositionType):
    """An offset from 0 on, or a time. Every number is an offset, however large."""

    def convert(
        self, value: str | Position, param: click.Parameter | None, ctx: click.Context | None
    ) -> Position:
        try:
            offset = int(str(value))
        except ValueError:
            return super().convert(value, param, ctx)
        return Position(offset=click.IntRange(min=0).convert(offset, param, ctx))


@click.command(
    epilog="Examples: cute stream trim orders --before 1000        "
    "cute stream trim orders --before -30d --dry-run        "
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
@yes_option
@dry_run_option
@server_option
@json_option
@async_command
async def trim(
    name: str, before: Position, is_sure: bool, is_dry: bool, server: str | None, as_json: bool
) -> int:
    """Empty a stream, or remove its oldest records.

    A number is an offset in one partition, and is applied without a prompt. A time or latest covers
    all partitions, and NAME can then be a quoted pattern. The command first shows the number of
    records, and the groups that have not read them; without a terminal it requires --yes.

    The records become unreadable immediately and permanently. Their bytes stay on disk, and in new
    backups, until all records of their segment are trimmed or expired.
    """
    async with connected_client(server) as client:
        if before.timestamp is not None:
            plan = await plan_trim_to_time(client, name, before.timestamp)
        elif is_dry:
            plan = await plan_trim_to_offset(client, name, before.offset or 0)
        else:
            await _trim_one(client, name, before.offset or 0, as_json=as_json)
            return 0
        records = count_text(plan.records, "record")
        if is_dry:
            text = f"{_plan_text(plan)}\n{records} would be removed"
            print_result(_plan_fields(plan), text, as_json=as_json)
            return 0
        print(_plan_text(plan), file=sys.stderr)
        if plan.records and not is_sure:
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


async def _trim_one(client: AsyncClient, name: str, before: int, *, as_json: bool) -> None:
    with advice_on_partitions(name, "to trim all partitions, use --before TIME or latest"):
        plan = await advisory(plan_trim_to_offset(client, name, before, is_brief=True))
        start = await client.trim(name, before)
    result = {"name": name, "log_start_offset": start}
    print_result(result, f"{name} begins at offset {start}", as_json=as_json)
    if plan is None:
        print_note("could not check whether all groups had read the removed records")
    for loss in plan.losses.values() if plan else ():
        if loss.unread:
            print_note("; ".join([f"warning: removed {loss_text(loss)}", *unread_texts(loss)]))
    if start and not as_json:
        _note_kept_bytes(f"offset {start}")


def _note_kept_bytes(first_kept: str) -> None:
    print(
        f"only whole segments are deleted: trimmed records that share a segment with {first_kept}"
        " stay on disk and in new backups until a trim or retention removes the rest",
        file=sys.stderr,
    )


def _plan_text(plan: TrimPlan) -> str:
    lines = [
        "\n  ".join([f"{name}: {loss_text(loss)}", *unread_texts(loss)])
        for name, loss in plan.losses.items()
    ]
    lines += [f"{name}: immutable, will be kept" for name in plan.immutable]
    return "\n".join(lines)


def _plan_fields(plan: TrimPlan) -> dict[str, object]:
    return {
        "streams": [{"name": name, "loss": asdict(loss)} for name, loss in plan.losses.items()],
        "before": {removal.partition.name: removal.before for removal in plan.removals},
        "immutable": plan.immutable,
    }
