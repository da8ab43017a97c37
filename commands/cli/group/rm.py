"""`cute group rm`: remove consumer groups."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from ....client.api.jobs import JobCalls
from ....client.api.tokens import TokenCalls
from ....client.errors import LeaseLost, UnknownGroup
from ....client.internal import most_lagging_groups, require_latest_state
from ....common.partitions import is_global_order
from ....common.units import count_text
from ...admin.calls import Checks, Effort
from ...admin.group_moves import has_consumers
from ...admin.losses import BEYOND_BRIEF, BRIEF_POSITIONS, open_jobs_among
from ...admin.selection import active_groups, find_idle_groups, matching_groups
from ..shared.changes import confirm, dry_run_option, print_note, yes_option
from ..shared.connect import (
    async_command,
    group_argument,
    json_option,
    responding_client,
    server_option,
)
from ..shared.deletions import delete_all
from ..shared.option_types import removal_age_ms
from ..shared.output import can_prompt, print_result
from ..stream.loss_warnings import GROUPS_SHOWN, note_unchecked, open_jobs_text

if TYPE_CHECKING:
    from ....client import GroupInfo, GroupPosition


class _Client(JobCalls, TokenCalls):
    """The calls that this command needs."""


@click.command(
    epilog="Examples: cute group rm billing        cute group rm 'console-*' --idle 30d --yes"
)
@group_argument
@click.option(
    "idle_ms",
    "--idle",
    metavar="TIME",
    callback=removal_age_ms,
    help="Only groups with no consumer and no commit for this long, such as 30d. A group with open"
    " jobs is kept, and named on stderr.",
)
@yes_option
@dry_run_option
@server_option
@json_option
@async_command
async def rm(
    name: str, idle_ms: int | None, is_sure: bool, is_dry: bool, server: str | None, as_json: bool
) -> int:
    """Remove the group NAME and its committed offsets.

    NAME can be a quoted pattern: 'console-*' matches all groups with that prefix. Only a terminal
    is asked for confirmation, so check a script's pattern with --dry-run. Warnings name the
    positions that have unread records or open jobs.
    """
    is_selection = idle_ms is not None or any(each in name for each in "*?[")
    async with responding_client(_Client, server) as client:
        if is_dry:
            checks = Checks(Effort.FULL)
            await checks.catch_up(client)
            if is_selection:
                found = await _select(client, name, idle_ms)
            else:
                found = [await client.group(name)]
            return await _preview_removal(client, found, checks, as_json=as_json)
        if is_selection:
            return await _remove_all(client, name, idle_ms, is_sure=is_sure, as_json=as_json)
        await _remove_one(client, name)
    print_result({"name": name, "deleted": True}, f"{name} deleted", as_json=as_json)
    return 0


async def _select(client: _Client, pattern: str, idle_ms: int | None) -> list[GroupInfo]:
    """Return the groups to remove, and name those that only their open jobs protect."""
    matching = await matching_groups(client, pattern)
    if idle_ms is None:
        return matching
    found = find_idle_groups(matching, idle_ms)
    for name, count in sorted(found.open_jobs.items()):
        print_note(
            f"group {name} is kept, because it has {count_text(count, 'open job')};"
            f" if it is abandoned: cute group rm {name}"
        )
    return found.idle


async def _remove_one(client: _Client, name: str) -> None:
    checks = Checks(Effort.BRIEF)

    async def describe() -> list[GroupInfo]:
        if not checks.is_rationed:
            return [await client.group(name)]
        groups = await most_lagging_groups(client, BRIEF_POSITIONS, group=name)
        if any(len(group.streams) == BRIEF_POSITIONS for group in groups):
            checks.omit(BEYOND_BRIEF)
        return groups

    await checks.inspect_token(client)
    found = await checks.run("for unread records and open jobs", describe()) or []
    await client.delete_group(name)
    _warn_of_backlogs(found)
    note_unchecked(checks.unchecked)


async def _preview_removal(
    client: _Client, groups: list[GroupInfo], checks: Checks, *, as_json: bool
) -> int:
    names = [each.name for each in groups]
    kept = {each.name for each in groups if has_consumers(each)}
    lines = [f"{name}: has consumers, will be kept" if name in kept else name for name in names]
    lines.append(f"{count_text(len(names) - len(kept), 'group')} would be deleted")
    print_result({"matched": names, "kept": sorted(kept)}, "\n".join(lines), as_json=as_json)
    _warn_of_backlogs(groups)
    await checks.inspect_token(client)
    note_unchecked(checks.unchecked)
    return 0


async def _remove_all(
    client: _Client, pattern: str, idle_ms: int | None, *, is_sure: bool, as_json: bool
) -> int:
    """Remove the selected groups and print the count; groups with consumers are kept."""
    await require_latest_state(client)
    groups = await _select(client, pattern, idle_ms)
    names = [each.name for each in groups]
    _warn_of_backlogs(groups)
    resumed = set[str]()
    if names and not is_sure:
        examples = ", ".join(names[:3]) + (", …" if len(names) > 3 else "")
        selected = f"{len(names):,} groups ({examples})"
        if can_prompt():
            confirm(client, f"Remove {selected}?")
            if idle_ms is not None:  # the answer may have taken long
                resumed = await active_groups(client, pattern, idle_ms) & {*names}
        else:
            print_note(f"no terminal, so removing {selected} unconfirmed; see --dry-run and --yes")
    for name in sorted(resumed):
        print_note(f"{name} was not deleted: it was used after the listing")
    names = [name for name in names if name not in resumed]
    deleted, _, kept = await delete_all(
        client.delete_group, names, missing_on=UnknownGroup, kept_on=LeaseLost
    )
    print_result({"deleted": sorted(deleted)}, f"{len(deleted):,} groups deleted", as_json=as_json)
    return 1 if kept or resumed else 0


def _warn_of_backlogs(groups: list[GroupInfo]) -> None:
    """Name the positions that have work left, with the offsets that would restore them."""
    warnings = [
        f"warning: group {group.name} loses its offset {position.offset} in {position.stream},"
        f" where it has {backlog}"
        for group in groups
        if not has_consumers(group)
        for position in sorted(group.streams, key=lambda each: each.stream)
        if position.offset is not None and (backlog := _backlog_text(position))
    ]
    for warning in warnings[:GROUPS_SHOWN]:
        print_note(warning)
    if omitted := len(warnings[GROUPS_SHOWN:]):
        print_note(f"warning: and {count_text(omitted, 'more position')} with work left")


def _backlog_text(position: GroupPosition) -> str | None:
    if is_global_order(position.stream):
        return "unread records" if position.lag else None
    unread = position.high_watermark - max(position.offset or 0, position.log_start_offset)
    if open_jobs := open_jobs_among(position, unread):
        return open_jobs_text(open_jobs)
    return f"up to {count_text(unread, 'unread record')}" if unread > 0 else None
