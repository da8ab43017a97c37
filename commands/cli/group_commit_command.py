"""`cute group commit`: move a consumer group."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from ...client.errors import CuteError, LeaseLost, OutcomeUnknown, UnknownStream
from ...client.internal import partial_results, require_latest_state
from ...client.partitions import silence_partition_warning
from ...common.moments import END_MS
from ..admin.calls import Checks, Effort, advisory, map_concurrently
from ..admin.group_moves import (
    CommitCheck,
    MovePlan,
    apply_move,
    check_commit,
    kafka_conflict,
    offset_at,
    plan_move,
    plan_move_to_time,
)
from ..admin.mistaken_names import find_group
from .changes import (
    advice_on_partitions,
    dry_run_option,
    failure_fields,
    print_note,
    report_failures,
)
from .connect import (
    STOP_CONSUMERS_HINT,
    Hint,
    async_command,
    complete_stream_names,
    connected_client,
    group_argument,
    json_option,
    server_option,
)
from .global_order.log import index_before_last, warn_of_unmatched_patterns
from .loss_warnings import note_unchecked
from .move_warnings import warn_of_move
from .option_types import Position, PositionType
from .output import print_json, print_result, print_table

if TYPE_CHECKING:
    from ...client import AsyncClient


class NegativeArgumentCommand(click.Command):
    """A command whose last argument can start with a minus, as in `-10m`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        positions = [each for each in args if re.match("-[0-9]", each)]
        if positions and "--" not in args:
            args = [*(each for each in args if each not in positions), "--", *positions]
        return super().parse_args(ctx, args)


@click.command(
    cls=NegativeArgumentCommand,
    epilog="Examples: cute group commit billing orders 17        "
    "cute group commit billing orders earliest --all        "
    "cute group commit billing -1h --all --dry-run",
)
@group_argument
@click.argument("stream", metavar="[STREAM]", shell_complete=complete_stream_names)
@click.argument("position", metavar="OFFSET|TIME", type=PositionType(), required=False)
@click.option(
    "is_all",
    "--all",
    is_flag=True,
    help="Cover all partitions of STREAM, or without STREAM all of the group's positions. Takes a"
    " time, earliest or latest, and prints the old offsets.",
)
@dry_run_option
@click.option("--lease", type=click.IntRange(min=0), help="Number of the currently held lease.")
@server_option
@json_option
@async_command
async def commit(
    name: str,
    stream: str,
    position: Position | None,
    is_all: bool,
    is_dry: bool,
    lease: int | None,
    server: str | None,
    as_json: bool,
) -> int:
    """Move the group NAME: rewind, reset or skip.

    The position is an offset, -10 for the last ten records, a time such as 09:00 or -10m, earliest
    or latest. In the global order, such as '@orders-*', a number is the last processed Raft index.

    A time can also move a group forward, past unread records and open jobs. The command then
    warns, and prints the commit that returns to them.

    Stop the group's consumers first. A lease prevents the move, and a running Kafka member
    overwrites it. With --all, nothing is moved in either case.

    A time and earliest refer to the records that the nodes retain. To replay history too, commit 0.
    """
    scope = None if position is None else stream
    if position is None:
        if not is_all:
            raise click.UsageError("expected STREAM and OFFSET|TIME, or a TIME with --all")
        position = PositionType().convert(stream, None, click.get_current_context())
    if is_all and position.timestamp is None:
        raise click.UsageError(f"--all: expected a time, earliest or latest, got {position.offset}")
    if lease is not None and (is_all or is_dry):
        raise click.UsageError("--lease cannot be used with --all or --dry-run")
    async with connected_client(server) as client, _hinting_at_swap(client, name, stream):
        if scope is not None and scope.startswith("@"):
            await warn_of_unmatched_patterns(client, scope[1:])
        try:
            if not (is_all or is_dry):
                await _commit_one(client, name, stream, position, lease, as_json=as_json)
                return 0
            if is_all:
                plan = await plan_move_to_time(client, name, scope, position.timestamp or 0)
            else:
                await require_latest_state(client)
                silence_partition_warning(stream)  # the preview has a note of its own
                offset = await _resolve_offset(client, stream, position)
                plan = await plan_move(client, name, {stream: offset})
            await map_concurrently(
                lambda move: _warn_of_skipped_history(client, move.stream, move.offset, position),
                plan.moves,
            )
            if is_dry:
                _preview(plan, position, as_json=as_json)
                code = 0
            else:
                code = await _commit_all(client, plan, position, as_json=as_json)
        except LeaseLost as refusal:
            if lease is None:
                refusal.add_note(STOP_CONSUMERS_HINT)
            raise
        if scope is None:  # last, so that it cannot use up the byte quota of the move
            checks = Checks(Effort.FULL if is_dry else Effort.BRIEF)
            await checks.inspect_token(client)
            note_unchecked(checks.unchecked)
    return code


@asynccontextmanager
async def _hinting_at_swap(client: AsyncClient, name: str, stream: str) -> AsyncIterator[None]:
    """Add a hint if the missing `stream` is a group, and `name` one of that group's streams."""
    try:
        yield
    except UnknownStream as error:
        group = await find_group(client, stream) if error.facts.get("stream") == stream else None
        if group is not None and any(each.stream == name for each in group.streams):
            error.add_note(Hint(f"{stream} is a group: expected the group first, then the stream"))
        raise


async def _commit_one(
    client: AsyncClient,
    name: str,
    stream: str,
    position: Position,
    lease: int | None,
    *,
    as_json: bool,
) -> None:
    checked = None
    # A lease could expire during the check, and its holder is the group's consumer.
    if lease is None:
        is_to_time = position.timestamp is not None
        checked = await advisory(check_commit(client, name, stream, is_to_time=is_to_time))
    with advice_on_partitions(_partitions_advice(stream, position)):
        offset = await _resolve_offset(client, stream, position)
        try:
            receipt = await client.commit_offset(name, stream, offset, lease=lease)
        except OutcomeUnknown:
            if checked is not None:  # a second attempt may no longer find the old offset
                _warn_of_commit(name, checked, offset, position)
            raise
    await _warn_of_skipped_history(client, stream, offset, position)
    text = f"at offset {receipt.offset} of {stream}, {receipt.lag} behind"
    if stream.startswith("@"):
        text = f"after index {receipt.offset} of {stream}, lag {receipt.lag} in Raft entries"
    print_result(asdict(receipt), f"{name} goes on {text}", as_json=as_json)
    if checked is not None:
        if checked.is_new:
            print_note(f"created the new group {name}")
        _warn_of_commit(name, checked, offset, position)
    elif lease is None:
        print_note(
            f"could not check whether {name} skips unread records, or has Kafka members, which"
            " would undo this"
        )


def _partitions_advice(stream: str, position: Position) -> str:
    if position.timestamp is not None:
        return "to move the group in all partitions, add --all"
    return (
        f"each partition has its own offsets: to move another one, name it, such as {stream}@1."
        " --all is only for a time, earliest or latest"
    )


def _warn_of_commit(group: str, checked: CommitCheck, offset: int, position: Position) -> None:
    warn_of_move(group, checked.moves_to(offset), checked.unmoved_patterns, position)
    _warn_of_members(checked.kafka_conflict)


async def _commit_all(
    client: AsyncClient, plan: MovePlan, position: Position, *, as_json: bool
) -> int:
    plan.check()
    if not as_json:
        _print_moves(plan)  # first, so that an interrupted move can be undone too
    warn_of_move(plan.group, plan.moves, plan.unmoved_patterns, position)
    outcome = await apply_move(client, plan)
    if as_json:
        print_json(_plan_fields(plan) | failure_fields(outcome))
    if plan.is_new and outcome.done:
        print_note(f"created the new group {plan.group}")
    _warn_of_uncovered(plan)
    # A member may have joined since the plan was made.
    consumed = [move.stream for move in plan.moves if move.old_offset is not None]
    _warn_of_members(await advisory(kafka_conflict(client, plan.group, consumed)))
    return report_failures(outcome, "moved")


def _preview(plan: MovePlan, position: Position, *, as_json: bool) -> None:
    if as_json:
        print_json(_plan_fields(plan) | {"obstacles": plan.obstacles})
    else:
        _print_moves(plan)
    if plan.is_new:
        print_note(f"this would create the new group {plan.group}")
    warn_of_move(plan.group, plan.moves, plan.unmoved_patterns, position, is_dry=True)
    _warn_of_uncovered(plan)
    for obstacle in plan.obstacles:
        print_note(f"warning: stop the consumers first: {obstacle}")


def _plan_fields(plan: MovePlan) -> dict[str, object]:
    positions = [asdict(move) for move in plan.moves]
    return {"group": plan.group, "new_group": plan.is_new, "positions": positions}


def _print_moves(plan: MovePlan) -> None:
    rows = [
        (plan.group, each.stream, each.old_offset, each.offset, each.lag) for each in plan.moves
    ]
    print_table(("GROUP", "STREAM", "OLD OFFSET", "NEW OFFSET", "LAG"), rows)


def _warn_of_uncovered(plan: MovePlan) -> None:
    for stream in plan.uncovered:
        print_note(f"this covers only some partitions of {stream}; for all, name it with --all")


def _warn_of_members(conflict: str | None) -> None:
    if conflict is not None:
        print_note(f"warning: {conflict}; {STOP_CONSUMERS_HINT}")


async def _resolve_offset(client: AsyncClient, stream: str, position: Position) -> int:
    """Resolve a position to an offset in the stream's current state."""
    if position.timestamp is not None:
        return await offset_at(client, stream, position.timestamp)
    offset = position.offset or 0
    if offset >= 0:
        return offset
    if stream.startswith("@"):
        return await index_before_last(client, stream[1:], -offset)
    page = await client.read_page(stream, offset, limit=1, consistency="linearizable")
    return (page.records[0].offset or 0) if page.records else page.high_watermark


async def _warn_of_skipped_history(
    client: AsyncClient, stream: str, offset: int, position: Position
) -> None:
    """Warn if a group that was moved to a time misses records of that time that were removed."""
    since = position.timestamp
    if not offset or since is None or since >= END_MS:
        return
    advice = "commit the offset 0 instead, and consume with HistoryClient"
    results = partial_results(client)
    with suppress(CuteError):  # a warning must not fail the command
        if stream.startswith("@"):
            page = await client.read_log_page(stream[1:], limit=1)
            await results.check(stream[1:], page.trimmed, (since, None), advice)
            await results.check_emptied(stream[1:], page.emptied, since)
        else:
            starts = {stream: (await client.stream(stream)).log_start_offset}
            await results.check(stream, starts, (since, None), advice)
