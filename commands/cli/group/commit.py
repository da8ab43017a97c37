"""`cute group commit`: move a consumer group."""

from __future__ import annotations

import re
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, replace
from functools import partial
from typing import TYPE_CHECKING, cast

import click

from ....client.errors import (
    CuteError,
    Gap,
    InvalidRequest,
    LeaseLost,
    OutcomeUnknown,
    UnknownStream,
)
from ....client.internal import partial_results, require_latest_state
from ....client.parameters.arguments import checked_position
from ....common.moments import END_MS
from ....common.partitions import is_global_order, order_patterns, public_name, topic_of
from ...admin.calls import Checks, Effort, Outcome, advisory, map_concurrently
from ...admin.group_moves import (
    CommitCheck,
    MovePlan,
    apply_move,
    check_commit,
    offset_at,
    plan_move,
    plan_move_in_topic,
    plan_move_to_time,
)
from ...admin.mistaken_names import find_group
from ...admin.new_positions import (
    Switch,
    apply_switch,
    plan_continuation,
    plan_start_over,
    remove_replaced,
)
from ...admin.selection import is_topic, require_partition
from ...reading.position import Position
from ..reading.global_order import index_before_last, warn_of_unmatched_patterns
from ..shared.changes import (
    advised_command,
    advising_partition,
    dry_run_option,
    failure_fields,
    print_note,
    report_failures,
)
from ..shared.connect import (
    STOP_CONSUMERS_HINT,
    Hint,
    async_command,
    complete_stream_names,
    connected_client,
    group_argument,
    json_option,
    server_option,
)
from ..shared.option_types import PositionType
from ..shared.output import print_json, print_result, print_table
from ..stream.loss_warnings import GROUPS_SHOWN, note_unchecked
from .move_warnings import warn_of_move

if TYPE_CHECKING:
    from ....client import AsyncClient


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
    "cute group commit billing orders earliest        "
    "cute group commit billing -1h --all --dry-run        "
    "cute group commit billing '@orders,returns' --continue",
)
@group_argument
@click.argument("stream", metavar="[STREAM]", shell_complete=complete_stream_names)
@click.argument("position", metavar="OFFSET|TIME", type=PositionType(), required=False)
@click.option(
    "is_all",
    "--all",
    is_flag=True,
    help="Without STREAM, cover all of the group's positions. Takes a time, earliest or latest,"
    " and prints the old offsets.",
)
@click.option(
    "is_continuing",
    "--continue",
    is_flag=True,
    help="Switch to the position STREAM, such as another pattern, at the point that the group has"
    " reached. Its other positions in the same streams are removed.",
)
@click.option(
    "is_starting_over",
    "--start-over",
    is_flag=True,
    help="Like --continue, but begin at the first record, so that the group repeats its work.",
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
    is_continuing: bool,
    is_starting_over: bool,
    is_dry: bool,
    lease: int | None,
    server: str | None,
    as_json: bool,
) -> int:
    """Move the group NAME: rewind, reset or skip.

    The position is an offset, -10 for the last ten records, a time such as 09:00 or -10m, earliest
    or latest. In the global order, such as '@orders-*', a number is the last processed Raft index.

    On a topic, a time, 0 and a negative number cover all partitions. Any other offset belongs to
    one, such as orders@0.

    A time can also move a group forward, past unread records and open jobs. The command then
    warns, and prints the commit that returns to them.

    Stop the group's consumers first. Beside a lease or a Kafka member, nothing is moved.

    A time is refused if a trim has removed records since. earliest means the records that the nodes
    retain. To replay history too, commit 0.
    """
    if is_continuing or is_starting_over:
        _check_one_target(position, is_all, lease is not None, is_continuing, is_starting_over)
        async with connected_client(server) as client:
            plan_switch = plan_continuation if is_continuing else plan_start_over
            switch = await plan_switch(client, name, checked_position(stream))
            return await _switch(client, switch, is_dry=is_dry, as_json=as_json)
    scope = None if position is None else stream
    position = _checked_target(stream, position, is_all=is_all)
    if lease is not None and (is_all or is_dry):
        raise click.UsageError("--lease cannot be used with --all or --dry-run")
    async with connected_client(server) as client, _hinting_at_swap(client, name, stream):
        if scope is not None and is_global_order(scope):
            await warn_of_unmatched_patterns(client, order_patterns(scope))
        is_all = is_all or await _covers_topic(client, name, stream, position, lease)
        try:
            if not (is_all or is_dry):
                await _commit_one(client, name, stream, position, lease, as_json=as_json)
                return 0
            if is_all and position.timestamp is not None:
                plan = await plan_move_to_time(client, name, scope, position.timestamp)
            elif is_all:
                plan = await plan_move_in_topic(client, name, stream, position.offset or 0)
            else:
                await require_latest_state(client)
                offset = await _resolve_offset(client, stream, position)
                plan = await plan_move(client, name, {stream: offset})
            has_position = any(move.old_offset is not None for move in plan.moves)
            _require_effect(name, stream, plan.unmoved_patterns, has_position=has_position)
            offsets = {move.stream: move.offset for move in plan.moves}
            await _check_removed_records(client, offsets, position)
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


def _check_one_target(*options: object) -> None:
    if sum(map(bool, options)) > 1:
        raise click.UsageError(
            "--continue and --start-over each replace OFFSET|TIME, and take no --all or --lease"
        )


def _checked_target(stream: str, position: Position | None, *, is_all: bool) -> Position:
    """Return the position to move to; with --all, it may have been given in place of STREAM."""
    if position is None:
        if not is_all:
            raise click.UsageError("expected STREAM and OFFSET|TIME, or a TIME with --all")
        position = PositionType().convert(stream, None, click.get_current_context())
    if is_all and position.timestamp is None:
        raise click.UsageError(f"--all: expected a time, earliest or latest, got {position.offset}")
    return position


async def _switch(client: AsyncClient, switch: Switch, *, is_dry: bool, as_json: bool) -> int:
    plan = switch.plan
    if switch.remainder is not None:
        switch.remainder.check()
        plan = replace(plan, moves=[*plan.moves, *switch.remainder.moves])
    plan.check()
    for name in switch.skipped_streams[:GROUPS_SHOWN]:
        print_note(
            f"{name} is new to {plan.group}, which gets none of its records before this position"
        )
    moved = Outcome() if is_dry else await apply_switch(client, switch)
    is_moved = not (is_dry or moved.failed or moved.unknown)
    removed = await remove_replaced(client, switch) if is_moved else Outcome()
    if as_json:
        failures = Outcome([], moved.failed | removed.failed, moved.unknown | removed.unknown)
        replaced = [{"stream": each.stream, "offset": each.offset} for each in switch.replaced]
        print_json(_plan_fields(plan) | {"replaced": replaced} | failure_fields(failures))
    else:
        _print_moves(plan)
    if is_dry or is_moved:
        _note_replaced(switch, removed, is_dry=is_dry)
    return report_failures(moved, "moved") or report_failures(removed, "removed")


def _note_replaced(switch: Switch, removed: Outcome, *, is_dry: bool) -> None:
    for position in switch.replaced:
        text = f"the old position {position.stream}, at offset {position.offset}"
        if is_dry:
            print_note(f"this would remove {text}")
        elif position.stream in removed.done:
            print_note(f"removed {text}")
        elif not (removed.failed or removed.unknown):
            print_note(
                f"warning: the nodes are too old to remove {text}, and a program that returns to it"
                " repeats work. After their upgrade, remove it with --continue"
            )
    if removed.failed:
        print_note(f"stop all consumers and workers of {switch.plan.group}, and run this again")


def _require_effect(group: str, stream: str, patterns: list[str], *, has_position: bool) -> None:
    """Refuse a move in a stream that the group reads only through `patterns`."""
    if patterns and not has_position:
        command = advised_command("group commit", [group, stream])
        raise InvalidRequest(
            f"{group} was not moved: it reads {stream} under its position {patterns[0]}, so give"
            f" {shlex.quote(patterns[0])} as the stream. For a new position in {stream}, run"
            f" `{command}` with --continue or --start-over"
        )


async def _covers_topic(
    client: AsyncClient, group: str, stream: str, position: Position, lease: int | None
) -> bool:
    """Return whether the move is one of a whole topic. Raises PartitionRequired if it cannot be."""
    if (position.offset or 0) <= 0 and lease is None:
        return await is_topic(client, stream)
    with advising_partition(partial(_offset_advice, group, position)):
        await require_partition(client, stream)
    return False


def _offset_advice(group: str, position: Position, partition: str) -> str:
    if (position.offset or 0) <= 0:
        return f"a lease is on one partition, such as {partition}"
    command = advised_command("group commit", [group, partition, str(position.offset)])
    return f"a time, earliest, latest, 0 or -N covers all partitions. For the first: {command}"


@asynccontextmanager
async def _hinting_at_swap(client: AsyncClient, name: str, stream: str) -> AsyncIterator[None]:
    """Add a hint if the missing `stream` is a group, and `name` one of that group's streams."""
    try:
        yield
    except UnknownStream as error:
        group = await find_group(client, stream) if error.facts.get("stream") == stream else None
        if group is not None and any(
            topic_of(each.stream) == topic_of(name) for each in group.streams
        ):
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
    if checked is not None:
        has_position = checked.origin is not None and checked.origin.old_offset is not None
        _require_effect(name, stream, checked.unmoved_patterns, has_position=has_position)
    offset = await _resolve_offset(client, stream, position)
    await _check_removed_records(client, {stream: offset}, position)
    try:
        receipt = await client.commit_offset(name, stream, offset, lease=lease)
    except OutcomeUnknown:
        if checked is not None:  # a second attempt may no longer find the old offset
            _warn_of_commit(name, checked, offset, position)
        raise
    text = f"at offset {receipt.offset} of {stream}, {receipt.lag} behind"
    if is_global_order(stream):
        text = f"after index {receipt.offset} of {stream}, lag {receipt.lag} in Raft entries"
    print_result(asdict(receipt), f"{name} goes on {text}", as_json=as_json)
    if checked is not None:
        if checked.is_new:
            print_note(f"created the new group {name}")
        _warn_of_commit(name, checked, offset, position)
    elif lease is None:
        print_note(f"could not check whether {name} skips unread records")


def _warn_of_commit(group: str, checked: CommitCheck, offset: int, position: Position) -> None:
    warn_of_move(group, checked.moves_to(offset), checked.unmoved_patterns, position)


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
        print_note(f"this covers only some partitions of {stream}; to cover all, name it")


async def _resolve_offset(client: AsyncClient, stream: str, position: Position) -> int:
    """Resolve a position to an offset in the stream's current state."""
    if position.timestamp is not None:
        return await offset_at(client, stream, position.timestamp)
    offset = position.offset or 0
    if offset >= 0:
        return offset
    if is_global_order(stream):
        return await index_before_last(client, stream[1:], -offset)
    page = await client.read_page(stream, offset, limit=1, consistency="linearizable")
    return (page.records[0].offset or 0) if page.records else page.high_watermark


async def _check_removed_records(
    client: AsyncClient, offsets: dict[str, int], position: Position
) -> None:
    """Raise InvalidRequest if a trim has removed records of the time that a group moves to.

    The start `earliest`, and records that retention has removed, get at most a warning.
    """
    since = position.timestamp
    if since is None or since >= END_MS:
        return
    streams = [stream for stream, offset in offsets.items() if offset]
    found = await map_concurrently(lambda stream: _gap_since(client, stream, since), streams)
    if gaps := [gap for gap in found if gap is not None]:
        # The time that this one advises suits all streams.
        gap = max(gaps, key=lambda each: cast("int", each.facts.get("trimmed_until", 0)))
        raise InvalidRequest(
            f"the group was not moved, because {gap}. For the retained records, use earliest"
        ) from gap


async def _gap_since(client: AsyncClient, stream: str, since: int) -> Gap | None:
    advice = "commit the offset 0 instead, and consume with HistoryClient"
    results = partial_results(client)
    try:
        if is_global_order(stream):
            page = await client.read_log_page(stream[1:], limit=1)
            await results.check(stream[1:], page.trimmed, (since, None), advice)
            await results.check_emptied(stream[1:], page.emptied, since)
        else:
            starts = {stream: (await client.stream(public_name(stream))).log_start_offset}
            await results.check(stream, starts, (since, None), advice)
    except Gap as gap:
        return gap
    except CuteError:  # a token can move a group without the right to read
        pass
    return None
