"""`cute stream`: create, list, show, alter, trim, remove and digest streams."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

import click

from ....client.api.streams import StreamCalls
from ....client.errors import Forbidden, UnknownStream
from ....client.internal import require_latest_state
from ....common.moments import moment_text
from ....common.partitions import is_bare, partition_name, topic_of
from ....common.units import count_text
from ...admin.calls import Checks, Effort
from ...admin.losses import find_deletion_losses
from ...admin.selection import Topics, matching_topics, recreated_topics
from ..shared.changes import confirm, yes_option
from ..shared.connect import (
    async_command,
    complete_stream_names,
    connected_client,
    describing_client,
    json_option,
    server_option,
)
from ..shared.deletions import delete_all
from ..shared.output import (
    Size,
    can_prompt,
    escape_controls,
    print_json,
    print_result,
    print_table,
)
from .digest import digest
from .loss_warnings import GROUPS_SHOWN, note_unchecked, summary_text, warn_of_consequences
from .settings import alter, create
from .trim import trim
from .views import print_stream

if TYPE_CHECKING:
    from ....client import AsyncClient, StreamInfo
    from ...admin.losses import Loss

_RATIONED_PARTITIONS: Final = 10


@click.group(epilog="Example: cute stream create orders --config retention.ms=7d")
def stream() -> None:
    """Create, list, show, alter, trim, remove and digest streams."""


stream.add_command(create)
stream.add_command(alter)
stream.add_command(trim)
stream.add_command(digest)


@stream.command(
    epilog="Examples: cute stream ls 'orders-*' --json        cute stream ls | sort -k4 -nr | head"
)
@click.argument("pattern", required=False)
@server_option
@json_option
@async_command
async def ls(pattern: str | None, server: str | None, as_json: bool) -> None:
    """List all streams, or those that match PATTERN, such as 'orders-*,stock'.

    A topic has a row for each partition, from NAME@0 on. The fourth column is the size. --json adds
    the settings and the time of the last append.
    """
    async with describing_client(StreamCalls, server) as client:
        streams = await client.streams(pattern)
    if as_json:
        print_json({"streams": [asdict(info) for info in streams]})
        return
    rows = [
        (s.name, s.log_start_offset, s.high_watermark, Size(s.bytes), s.segments) for s in streams
    ]
    print_table(("NAME", "LOG START", "HIGH WATERMARK", "BYTES", "SEGMENTS"), rows)


@stream.command(epilog="Example: cute stream info orders")
@click.argument("name", shell_complete=complete_stream_names)
@server_option
@json_option
@async_command
async def info(name: str, server: str | None, as_json: bool) -> None:
    """Show the offsets, size and settings of the stream NAME.

    A topic has the totals of its partitions, and no offsets: for those, name one, such as NAME@0.
    In a terminal, each setting that differs from its default is shown with that default.
    """
    async with describing_client(StreamCalls, server) as client:
        print_stream(await client.stream(name), as_json=as_json)


@stream.command(epilog="Example: cute stream rm 'chat-2025-*' --dry-run")
@click.argument("name", shell_complete=complete_stream_names)
@yes_option
@click.option("is_dry", "--dry-run", is_flag=True, help="Only list what would be deleted.")
@server_option
@json_option
@async_command
async def rm(name: str, is_sure: bool, is_dry: bool, server: str | None, as_json: bool) -> int:
    """Delete the stream NAME with all its records.

    NAME can be a quoted pattern or a list, such as 'chat-*,stock'. The matching streams are listed
    first; without a terminal, deleting them requires --yes. Exit status 1 if any was kept.

    Warnings on stderr name each stream's last append and groups, and the unread records, open
    jobs, dead letters and current values that are lost.
    """
    async with connected_client(server) as client:
        if is_dry or "*" in name or "," in name:
            return await _remove_all(client, name, is_sure=is_sure, is_dry=is_dry, as_json=as_json)
        if not is_sure and can_prompt():
            await _confirm_removal(client, name)
            await client.delete_stream(name)
        else:
            await _remove_unconfirmed(client, name)
    print_result({"name": name, "deleted": True}, f"{name} deleted", as_json=as_json)
    return 0


async def _confirm_removal(client: AsyncClient, name: str) -> None:
    checks = Checks(Effort.FULL)
    await checks.catch_up(client)
    found = await client.stream(name)
    partitions = await client.streams(name) if found.partitions else [found]
    await _check_and_warn(client, {topic_of(name): partitions}, checks)
    parts = f"{len(partitions)} partitions and " if len(partitions) > 1 else ""
    confirm(client, f"Permanently delete {name} with {parts}{_offset_count(partitions):,} records?")


async def _remove_unconfirmed(client: AsyncClient, name: str) -> None:
    """Delete one stream, and warn only if that succeeds."""
    checks = Checks(Effort.BRIEF)
    topic = topic_of(name)

    async def describe() -> Topics:
        await require_latest_state(client)
        if checks.is_rationed and await client.streams(partition_name(topic, _RATIONED_PARTITIONS)):
            checks.omit(f"a stream with more than {_RATIONED_PARTITIONS} partitions")
            return {}
        return await matching_topics(client, topic)

    await checks.inspect_token(client)
    topics = await checks.run("what the deletion removes", describe()) or {}
    losses = await find_deletion_losses(client, topics, checks)
    await client.delete_stream(name)
    _warn(topics, losses, checks)


async def _remove_all(
    client: AsyncClient, pattern: str, *, is_sure: bool, is_dry: bool, as_json: bool
) -> int:
    """List the matching streams, ask, and delete those listed; return the exit status."""
    if not is_bare(pattern):
        raise click.UsageError(f"{pattern} names partitions: a stream is deleted with all of them")
    if is_dry:
        checks = Checks(Effort.FULL)
        await checks.catch_up(client)
    else:
        await require_latest_state(client)
        checks = Checks(Effort.BRIEF if is_sure else Effort.FULL)
    found = await matching_topics(client, pattern)
    sizes = {
        name: _offset_count(partitions)
        for name, partitions in found.items()
        if not partitions[0].config.get("immutable")
    }
    lines = [
        f"{name}:"
        f" {count_text(sizes[name], 'record') if name in sizes else 'immutable, will be kept'}"
        for name in found
    ]
    if is_dry:
        summary = f"{count_text(len(sizes), 'stream')} would be deleted"
        print_result({"matched": [*found]}, "\n".join([*lines, summary]), as_json=as_json)
        await _check_and_warn(client, found, checks)
        return 0
    if found:
        print("\n".join(lines), file=sys.stderr)
        await _check_and_warn(client, found, checks)
    recreated = set[str]()
    if found and not is_sure:
        streams = count_text(len(sizes), "stream")
        if not can_prompt():
            raise click.UsageError(f"pass --yes to delete {streams}")
        records = count_text(sum(sizes.values()), "record")
        confirm(client, f"Permanently delete {streams} with {records}?")
        # The answer may have taken long, and holds only for the streams that were listed.
        recreated = await recreated_topics(client, pattern, found)
    for name in sorted(recreated):
        print(f"cute: {name} was not deleted: it was recreated after the listing", file=sys.stderr)
    names = [name for name in found if name not in recreated]
    done = await delete_all(
        client.delete_stream, names, missing_on=UnknownStream, kept_on=Forbidden
    )
    deleted, kept = [*done.deleted, *done.missing], [*done.kept, *recreated]
    result = {"deleted": sorted(deleted), "kept": sorted(kept)}
    print_result(result, f"{count_text(len(deleted), 'stream')} deleted", as_json=as_json)
    return 1 if kept else 0


async def _check_and_warn(client: AsyncClient, topics: Topics, checks: Checks) -> None:
    _warn(topics, await find_deletion_losses(client, topics, checks), checks)


def _warn(topics: Topics, losses: dict[str, Loss], checks: Checks) -> None:
    """Print each stream's last append, its loss and its groups to stderr."""
    for name, loss in losses.items():
        last = max(partition.last_timestamp or 0 for partition in topics[name])
        facts = [f"last append at {moment_text(last)}" if last else "never appended to"]
        if loss.records:
            facts.append(summary_text(loss))
        groups = "could not be listed" if loss.groups is None else _names_text(loss.groups)
        print(escape_controls(f"{name}: {'; '.join(facts)}; groups: {groups}"), file=sys.stderr)
        warn_of_consequences(name, loss)
    note_unchecked(checks.unchecked)


def _names_text(names: list[str]) -> str:
    more = f" and {len(names) - GROUPS_SHOWN} more" if len(names) > GROUPS_SHOWN else ""
    return ", ".join(names[:GROUPS_SHOWN]) + more if names else "none"


def _offset_count(partitions: list[StreamInfo]) -> int:
    return sum(each.records for each in partitions)
