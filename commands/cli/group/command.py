"""`cute group`: consumer groups, their offsets, leases, and jobs."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from ....client.api.jobs import JobCalls
from ....common.health.groups import gap_note, unread_note
from ....common.partitions import is_global_order, public_name
from ....common.units import approx_duration
from ...admin.group_moves import has_consumers
from ..shared.changes import print_note
from ..shared.connect import (
    async_command,
    describing_client,
    group_argument,
    json_option,
    server_option,
)
from ..shared.output import (
    human_readable,
    print_json,
    print_json_list,
    print_table,
)
from .commit import commit
from .dead_letters import dead_letters, dismiss, resend
from .rm import rm

if TYPE_CHECKING:
    from ....client import GroupInfo, GroupPosition, JobCounts, JobInfo, KafkaMember


@click.group(epilog="Example: cute group ls")
def group() -> None:
    """List, show and remove consumer groups; move their offsets; manage dead letters."""


@group.command(epilog="Example: cute group ls 'billing-*' --json")
@click.argument("pattern", required=False)
@server_option
@json_option
@async_command
async def ls(pattern: str | None, server: str | None, as_json: bool) -> None:
    """List all groups, or those that match PATTERN, with their position in each stream.

    A terminal and --json also show how long the first unprocessed record has been waiting.
    Partitions that a group leaves unread are named on stderr, or in --json.
    """
    waits = as_json or sys.stdout.isatty()
    async with describing_client(JobCalls, server) as client:
        groups = await client.groups(pattern, uncommitted=True, waits=waits, unread=True)
    if as_json:
        print_json_list("groups", map(asdict, groups))
    else:
        _print_positions(groups)


@group.command(epilog="Example: cute group info billing")
@group_argument
@server_option
@json_option
@async_command
async def info(name: str, server: str | None, as_json: bool) -> None:
    """Show the group NAME: offset, lag, waiting time and lease in each of its streams."""
    async with describing_client(JobCalls, server) as client:
        found = await client.group(name, waits=as_json or sys.stdout.isatty(), unread=True)
    if as_json:
        print_json(asdict(found))
    else:
        _print_positions([found])
        _print_members(found)


@group.command(epilog="Example: cute group show mailers")
@group_argument
@click.option("--max", "count", type=click.IntRange(min=1), help="Maximum jobs per stream.")
@server_option
@json_option
@async_command
async def show(name: str, count: int | None, server: str | None, as_json: bool) -> None:
    """Show the group NAME: its unfinished jobs, and on stderr its positions and members."""
    async with describing_client(JobCalls, server) as client:
        described = await client.group(name, waits=not as_json, unread=True)
        shared = [each.stream for each in described.streams if each.jobs is not None]
        found: dict[str, list[JobInfo]] = {each.stream: [] for each in described.streams}
        found |= {
            stream: await client.jobs(public_name(stream), name, limit=count) for stream in shared
        }
    if as_json:
        print_json({stream: [asdict(job) for job in jobs] for stream, jobs in found.items()})
        _print_missed_records([described])
        return
    rows = [
        (stream, job.offset, job.state, job.attempts, job.member, job.free_in_ms)
        for stream, jobs in found.items()
        for job in jobs
    ]
    if shared:
        print_table(("STREAM", "OFFSET", "STATE", "ATTEMPTS", "MEMBER", "FREE IN MS"), rows)
    owners = {stream: member for member in described.members for stream in member.partitions or ()}
    for each in described.streams:
        progress = _progress_text(each, owners.get(each.stream))
        print(human_readable(f"{each.stream}: {progress}"), file=sys.stderr)
        if each.wait_ms:
            noun = "record" if each.jobs is None else "job"
            waiting = f"has been waiting for {approx_duration(each.wait_ms)}"
            print(f"  the first unprocessed {noun} {waiting}", file=sys.stderr)
    is_waiting = any(position.wait_ms for position in described.streams)
    if is_waiting and not has_consumers(described):
        print_note(f"{name} has no members at this moment; `cute clients STREAM` lists the readers")
    _print_members(described)
    _print_missed_records([described])


group.add_command(commit)
group.add_command(dead_letters)
group.add_command(resend)
group.add_command(dismiss)
group.add_command(rm)


def _progress_text(position: GroupPosition, owner: KafkaMember | None) -> str:
    offset = position.offset
    is_trimmed = offset is not None and offset < position.log_start_offset
    if position.jobs is not None:
        parts = [_counts_text(position.jobs), f"{position.lag:,} behind"]
    elif is_global_order(position.stream):
        parts = [f"after index {offset or 0}", f"lag {position.lag:,} in Raft entries"]
    else:
        at = "nothing committed" if offset is None else f"at offset {offset}"
        parts = [at, f"{position.lag:,} behind"]
    if position.lease is not None and position.lease.expires_in_ms:
        parts.append(f"leased by {position.lease.member}")
    if owner is not None:
        parts.append(f"assigned to client {owner.client} at {owner.host}")
    if is_trimmed and position.has_lost_records is not False:  # False after a compaction
        lost = "unread records" if position.jobs is None else "unfinished jobs"
        parts.append(f"{lost} below offset {position.log_start_offset} were removed")
    return "; ".join(parts)


def _print_members(group: GroupInfo) -> None:
    for each in group.members:
        line = f"member {each.id}: client {each.client} at {each.host}"
        if each.partitions is not None:
            line += f"; assigned {', '.join(each.partitions) or 'nothing'}"
        print(human_readable(line), file=sys.stderr)


def _print_missed_records(groups: list[GroupInfo]) -> None:
    for each in groups:
        with_losses = [position.stream for position in each.streams if position.has_lost_records]
        for stream in dict.fromkeys(each.gaps + with_losses):
            print(gap_note(each.name, stream).reason, file=sys.stderr)
        for position in each.streams:
            if position.unread_partitions:
                note = unread_note(each.name, position.stream, position.unread_partitions)
                print(human_readable(note.reason), file=sys.stderr)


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


def _rows_with_waits(group: GroupInfo) -> list[tuple[str | int | None, ...]]:
    waits = [_wait_text(position.wait_ms) for position in group.streams] or ["unknown"]
    return [(*row, wait) for row, wait in zip(_position_rows(group), waits, strict=True)]


def _wait_text(wait_ms: int | None) -> str:
    if wait_ms is None:
        return "unknown"
    return approx_duration(wait_ms) if wait_ms else "0"


def _print_positions(groups: list[GroupInfo]) -> None:
    columns = ["GROUP", "STREAM", "OFFSET", "HIGH WATERMARK", "LAG", "MEMBER", "EXPIRES IN MS"]
    rows_of = _position_rows
    if sys.stdout.isatty():  # scripts rely on the columns of piped output
        columns.append("WAITING")
        rows_of = _rows_with_waits
    print_table(columns, (row for each in groups for row in rows_of(each)))
    if any(is_global_order(position.stream) for each in groups for position in each.streams):
        print("a position on a pattern (@) counts Raft entries, not records", file=sys.stderr)
    _print_missed_records(groups)
