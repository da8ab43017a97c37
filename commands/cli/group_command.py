"""`cute group`: consumer groups, their offsets, leases, and jobs."""

from __future__ import annotations

import re
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

import click

from ...client import partitions
from ...client.api.jobs import JobCalls
from ...client.errors import CuteError, InvalidRequest, LeaseLost, UnknownGroup
from ...client.internal import partial_results
from ...client.protocol.wire import PATTERN
from ...common.moments import END_MS
from ..health.diagnosis import group_gap_findings
from .connect import (
    async_command,
    connected_client,
    json_option,
    responding_client,
    server_option,
    stream_argument,
)
from .dead_letter_commands import dead_letters, dismiss, resend
from .deletions import delete_all
from .global_order.log import index_at
from .option_types import Position, PositionType, span_ms
from .output import (
    can_prompt,
    human_readable,
    print_json,
    print_json_list,
    print_result,
    print_table,
)

if TYPE_CHECKING:
    from ...client import AsyncClient, GroupInfo, GroupPosition, JobCounts, JobInfo


@click.group(epilog="Example: cute group ls")
def group() -> None:
    """List, show and remove consumer groups; commit offsets; manage dead letters."""


@group.command(epilog="Example: cute group ls 'billing-*' --json")
@click.argument("pattern", required=False)
@server_option
@json_option
@async_command
async def ls(pattern: str | None, server: str | None, as_json: bool) -> None:
    """List all groups, or those that match PATTERN, with their position in each stream."""
    async with responding_client(JobCalls, server) as client:
        try:
            groups = await client.groups(pattern, uncommitted=True)
        except InvalidRequest:  # a node before 0.5.0
            groups = await client.groups(pattern)
    if as_json:
        print_json_list("groups", map(asdict, groups))
    else:
        _print_positions(groups)


@group.command(epilog="Example: cute group info billing")
@click.argument("name")
@server_option
@json_option
@async_command
async def info(name: str, server: str | None, as_json: bool) -> None:
    """Show the group NAME: offset, lag and lease in each of its streams."""
    async with responding_client(JobCalls, server) as client:
        found = await client.group(name)
    if as_json:
        print_json(asdict(found))
    else:
        _print_positions([found])
        _print_members(found)


@group.command(epilog="Example: cute group show mailers")
@click.argument("name")
@click.option("--max", "count", type=click.IntRange(min=1), help="Maximum jobs per stream.")
@server_option
@json_option
@async_command
async def show(name: str, count: int | None, server: str | None, as_json: bool) -> None:
    """Show the group NAME: its unfinished jobs, and on stderr its positions and members."""
    async with responding_client(JobCalls, server) as client:
        described = await client.group(name)
        shared = [each.stream for each in described.streams if each.jobs is not None]
        partitions.told.update(shared)  # the group has a position for each partition that it uses
        found: dict[str, list[JobInfo]] = {each.stream: [] for each in described.streams}
        found |= {stream: await client.jobs(stream, name, limit=count) for stream in shared}
    if as_json:
        print_json({stream: [asdict(job) for job in jobs] for stream, jobs in found.items()})
        return
    rows = [
        (stream, job.offset, job.state, job.attempts, job.member, job.free_in_ms)
        for stream, jobs in found.items()
        for job in jobs
    ]
    if shared:
        print_table(("STREAM", "OFFSET", "STATE", "ATTEMPTS", "MEMBER", "FREE IN MS"), rows)
    for each in described.streams:
        print(human_readable(f"{each.stream}: {_progress_text(each)}"), file=sys.stderr)
    _print_members(described)
    _print_gaps([described])


group.add_command(dead_letters)
group.add_command(resend)
group.add_command(dismiss)


class NegativeArgumentCommand(click.Command):
    """A command whose last argument can start with a minus, as in `-10m`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        positions = [each for each in args if re.match("-[0-9]", each)]
        if positions and "--" not in args:
            args = [*(each for each in args if each not in positions), "--", *positions]
        return super().parse_args(ctx, args)


@group.command(
    cls=NegativeArgumentCommand,
    epilog="Examples: cute group commit billing orders 17        "
    "cute group commit billing orders earliest",
)
@click.argument("name")
@stream_argument
@click.argument("position", metavar="OFFSET|TIME", type=PositionType())
@click.option("--lease", type=click.IntRange(min=0), help="Number of the currently held lease.")
@server_option
@json_option
@async_command
async def commit(
    name: str,
    stream: str,
    position: Position,
    lease: int | None,
    server: str | None,
    as_json: bool,
) -> None:
    """Set the position of the group NAME in STREAM. It can move back if no one holds the lease.

    The position is an offset, -10 for the last ten records, a time such as 09:00 or -10m, earliest
    or latest. In the global order, such as '@orders-*', a number is the last processed Raft index.

    A time and earliest refer to the records that the nodes retain. To replay history too, commit 0.
    """
    async with connected_client(server) as client:
        offset = await _resolve_offset(client, stream, position)
        receipt = await client.commit_offset(name, stream, offset, lease=lease)
        if offset and position.timestamp is not None and position.timestamp < END_MS:
            await _warn_of_skipped_history(client, stream, position.timestamp)
    told = f"at offset {receipt.offset} of {stream}, {receipt.lag} behind"
    if stream.startswith("@"):
        told = f"after index {receipt.offset} of {stream}, lag {receipt.lag} in Raft entries"
    print_result(asdict(receipt), f"{name} goes on {told}", as_json=as_json)


@group.command(
    epilog="Examples: cute group rm billing        cute group rm 'console-*' --idle 30d --yes"
)
@click.argument("name")
@click.option(
    "idle_ms",
    "--idle",
    metavar="TIME",
    callback=span_ms,
    help="Only groups with no consumer and no commit for this long, such as 30d.",
)
@click.option("is_sure", "--yes", "-y", is_flag=True, help="Skip the confirmation prompt.")
@server_option
@json_option
@async_command
async def rm(
    name: str, idle_ms: int | None, is_sure: bool, server: str | None, as_json: bool
) -> int:
    """Remove the group NAME and its committed offsets.

    NAME can be a quoted pattern: 'console-*' matches all groups with that prefix.
    """
    async with responding_client(JobCalls, server) as client:
        if idle_ms is not None or any(each in name for each in "*?["):
            return await _remove_matching(client, name, idle_ms, is_sure=is_sure, as_json=as_json)
        await client.delete_group(name)
    print_result({"name": name, "deleted": True}, f"{name} deleted", as_json=as_json)
    return 0


async def _remove_matching(
    client: JobCalls, pattern: str, idle_ms: int | None, *, is_sure: bool, as_json: bool
) -> int:
    """Remove the matching groups and print the count; groups with consumers are kept."""
    # A node knows only the wildcard `*`, which here replaces all from the first `?` or `[` on.
    wider = re.sub(r"[^A-Za-z0-9._*-].*", "*", pattern, flags=re.DOTALL)
    listed = await client.groups(wider if PATTERN.fullmatch(wider) else None)
    found = [each for each in listed if fnmatchcase(each.name, pattern)]
    names = [each.name for each in found if idle_ms is None or _is_idle(each, idle_ms)]
    if names and not is_sure and can_prompt():
        some = ", ".join(names[:3]) + (", …" if len(names) > 3 else "")
        click.confirm(f"Remove {len(names):,} groups ({some})?", abort=True, err=True)
    deleted, _, kept = await delete_all(
        client.delete_group, names, missing_on=UnknownGroup, kept_on=LeaseLost
    )
    print_result({"deleted": sorted(deleted)}, f"{len(deleted):,} groups deleted", as_json=as_json)
    return 1 if kept else 0


def _is_idle(group: GroupInfo, idle_ms: int) -> bool:
    before = time.time() * 1000 - idle_ms
    return all(
        (each.committed_at or 0) < before and not (each.lease and each.lease.expires_in_ms)
        for each in group.streams
    )


async def _resolve_offset(client: AsyncClient, stream: str, position: Position) -> int:
    """Resolve a position to an offset in the stream's current state."""
    if stream.startswith("@"):
        return await index_at(client, stream[1:], position)
    if position.timestamp is not None:
        return await client.offset_at(stream, position.timestamp)
    offset = position.offset or 0
    if offset >= 0:
        return offset
    page = await client.read_page(stream, offset, limit=1, consistency="linearizable")
    return (page.records[0].offset or 0) if page.records else page.high_watermark


async def _warn_of_skipped_history(client: AsyncClient, stream: str, since: int) -> None:
    """Warn if a group that was moved to a time misses records of that time that were removed."""
    advice = "commit the offset 0 instead, and consume with HistoryClient"
    results = partial_results(client)
    with suppress(CuteError):  # the commit has succeeded
        if stream.startswith("@"):
            page = await client.read_log_page(stream[1:], limit=1)
            await results.check(stream[1:], page.trimmed, (since, None), advice)
            await results.check_emptied(stream[1:], page.emptied, since)
        else:
            starts = {stream: (await client.stream(stream)).log_start_offset}
            await results.check(stream, starts, (since, None), advice)


def _progress_text(position: GroupPosition) -> str:
    offset = position.offset
    is_trimmed = offset is not None and offset < position.log_start_offset
    if position.jobs is not None:
        parts = [_counts_text(position.jobs), f"{position.lag:,} behind"]
    elif position.stream.startswith("@"):
        parts = [f"after index {offset or 0}", f"lag {position.lag:,} in Raft entries"]
    else:
        at = "nothing committed" if offset is None else f"at offset {offset}"
        parts = [at, f"{position.lag:,} behind"]
    if position.lease is not None and position.lease.expires_in_ms:
        parts.append(f"leased by {position.lease.member}")
    if is_trimmed:
        lost = "unread records" if position.jobs is None else "unfinished jobs"
        parts.append(f"{lost} below offset {position.log_start_offset} were removed")
    return "; ".join(parts)


def _print_members(group: GroupInfo) -> None:
    for each in group.members:
        print(
            human_readable(f"member {each.id}: client {each.client} at {each.host}"),
            file=sys.stderr,
        )


def _print_gaps(groups: list[GroupInfo]) -> None:
    for finding in group_gap_findings(groups):
        print(finding.reason, file=sys.stderr)


def _holder_text(position: GroupPosition) -> str | None:
    if position.lease is not None:
        return position.lease.member
    return None if position.jobs is None else f"workers: {_counts_text(position.jobs)}"


def _counts_text(jobs: JobCounts) -> str:
    """Return the nonzero job counts by state, such as `3 taken, 1 delayed`."""
    counts = [f"{count:,} {state}" for state, count in asdict(jobs).items() if count]
    return ", ".join(counts) or "nothing under way"


def _position_rows(group: GroupInfo) -> list[tuple[str | int | None, ...]]:
    """Return a row for each position, or one for a Kafka group that has committed nothing."""
    if not group.streams:
        return [(group.name, None, None, None, None, f"consumers: {len(group.members):,}", None)]
    return [
        (
            group.name,
            position.stream,
            position.offset,
            position.high_watermark,
            position.lag,
            _holder_text(position),
            position.lease.expires_in_ms if position.lease is not None else None,
        )
        for position in group.streams
    ]


def _print_positions(groups: list[GroupInfo]) -> None:
    rows = (row for each in groups for row in _position_rows(each))
    columns = ("GROUP", "STREAM", "OFFSET", "HIGH WATERMARK", "LAG", "MEMBER", "EXPIRES IN MS")
    print_table(columns, rows)
    if any(position.stream.startswith("@") for each in groups for position in each.streams):
        print("a position on a pattern (@) counts Raft entries, not records", file=sys.stderr)
    _print_gaps(groups)
