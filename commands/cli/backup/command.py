"""`cute backup`: the commands that write and list backups and the archive."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import click

from cute_logger.common.units import check_not_months, count_text
from cute_logger.storage.errors import StorageError

from ....common.platforms import require_unix
from ...addresses import nodes_first
from ...backup.archive import Archive, archives_in
from ...backup.catalog import (
    UNUSED_S,
    BadBackup,
    backups_in,
    first_after_rollbacks,
    load_manifest,
    time_text,
)
from ...backup.heap import reuse_freed_memory
from ...backup.location import parse_location
from ..shared.connect import (
    async_command,
    connected_client,
    create_client,
    json_option,
    server_option,
    server_urls,
)
from ..shared.option_types import span_ms
from ..shared.output import byte_progress, print_json, print_table
from ..shared.storage_errors import report_errors
from .options import backup_json, url_argument
from .owners import check_predecessors, known_owner, owner_option
from .restore import restore
from .restore_stream import restore_stream
from .verify import verify


@click.group(epilog="Example: cute backup create /mnt/backups")
@click.pass_context
def backup(ctx: click.Context) -> None:
    """Back up the whole cluster to a folder or object storage (s3://…), and restore it."""
    if ctx.invoked_subcommand != "unfollow":  # which only talks to the cluster
        require_unix(f"`cute backup {ctx.invoked_subcommand}`")
        reuse_freed_memory()


backup.add_command(verify)
backup.add_command(restore)
backup.add_command(restore_stream)


def _parse_keep_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    keep_ms = None if value == "forever" else span_ms(ctx, param, value)
    if keep_ms is not None and keep_ms < UNUSED_S * 1000:
        raise click.BadParameter(
            f"{value} is too short, the minimum is 1d: a backup that is still running may need the"
            " files of older ones"
        )
    return keep_ms


@backup.command(
    epilog="Examples: cute backup create /mnt/backups --keep 30d        "
    "cute backup create s3://bucket/cute"
)
@url_argument
@click.option(
    "--keep",
    metavar="AGE",
    callback=_parse_keep_ms,
    help="Afterwards, remove this cluster's backups that are not needed to restore this far back,"
    " and the archive before them; such as 30d, at least 1d. Default: forever.",
)
@click.option(
    "--predecessor",
    "predecessors",
    metavar="ID",
    multiple=True,
    help="With --keep: also prune the backups of this lost cluster, which the current one was"
    " restored from.",
)
@server_option
@json_option
@async_command
async def create(
    url: str, keep: int | None, predecessors: tuple[str, ...], server: str | None, as_json: bool
) -> None:
    """Back up the cluster to URL. Data that is already there is not sent again.

    The backup is read from a follower while the cluster keeps serving, and contains everything
    acknowledged before it started: records, settings, groups, idempotency keys and tokens. The
    cluster must have a leader. The first follower or learner in --server that is current serves
    it, and otherwise a voter.

    Several clusters can share one URL.
    """
    from cute_logger.client.api.backups import BackupCalls

    from ...backup.create import (
        avoided_learner,
        create_backup,
        identify_nodes,
        preferred_nodes,
        remove_older,
    )

    began = time.monotonic()
    with report_errors():
        location = parse_location(url)
        async with connected_client(server) as client:
            info = await client.cluster()
            given = await identify_nodes(client, server_urls(server), info)
        if learner := avoided_learner(info, given):
            _warn(f"learner {learner} is behind or has a slow disk, so another node is preferred")
        urls = nodes_first(preferred_nodes(info, given), server_urls(server))
        async with connected_client(",".join(urls)) as client:
            await check_predecessors(client, predecessors)
            with byte_progress("copying") as bar:
                calls = BackupCalls(client)
                taken = await create_backup(calls, location, bar, info)
    made, removed, failure = taken.backup, list[str](), None
    for warning in taken.warnings:
        _warn(warning)
    if keep is not None:
        try:
            remove_older(location, taken, keep, predecessors, removed, _warn)
        except (StorageError, OSError) as error:
            failure = _pruning_failure(error)
    facts = backup_json(made) | {"sent_bytes": taken.sent_bytes, "removed": len(removed)}
    facts |= {"url": location.url, "node": calls.source_node}
    if as_json:
        print_json(facts)
    else:
        print(
            f"backup {time_text(made.timestamp)} at index {made.index}:"
            f" {count_text(len(made.streams), 'stream')}, {made.bytes} bytes, {taken.sent_bytes}"
            f" sent in {time.monotonic() - began:.1f} s to {location.url}"
        )
        if calls.source_node and sys.stdout.isatty():
            print(f"read from node {calls.source_node}")
        if removed:
            print(f"{count_text(len(removed), 'older backup')} removed")
    if failure is not None:
        raise click.ClickException(failure)


def _pruning_failure(error: Exception) -> str:
    """Describe the error, and advise against pruning only if a deletion may have been refused."""
    from ...backup.location import UnreadableFile
    from ...backup.states import BadBackup

    text = f"the backup succeeded, but some old backups could not be removed: {error}"
    is_outage = not isinstance(error.__cause__, PermissionError | None)
    if is_outage or isinstance(error, BadBackup | UnreadableFile):
        return f"{text}. The next run tries again"
    return f"{text}. If the location refuses deletions on purpose, use --keep forever"


def _warn(message: str) -> None:
    click.echo(f"warning: {message}", err=True)


def _at_least_ms(minimum: int, text: str) -> Callable[[click.Context, click.Parameter, str], int]:
    def parse(ctx: click.Context, param: click.Parameter, value: str) -> int:
        span = span_ms(ctx, param, value) or 0
        if span < minimum:
            raise click.BadParameter(f"expected at least {text}, got {value}")
        return span

    return parse


def _parse_archive_keep_ms(ctx: click.Context, param: click.Parameter, value: str) -> int:
    try:
        check_not_months(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    return _at_least_ms(1000, "1s")(ctx, param, value)


@backup.command(epilog="Example: cute backup follow /mnt/backups --keep 7d")
@url_argument
@click.option(
    "--keep",
    metavar="AGE",
    default="7d",
    show_default=True,
    callback=_parse_archive_keep_ms,
    help="Remove the pieces that are not needed to restore any moment this far back. Backups stay.",
)
@click.option(
    "--every",
    metavar="SPAN",
    default="10s",
    show_default=True,
    callback=_at_least_ms(10, "10ms"),
    help="Write a piece this often. A disaster loses about this much.",
)
@server_option
@async_command
async def follow(url: str, keep: int, every: int, server: str | None) -> None:
    """Archive every change to URL until stopped, so that any moment can be restored.

    Takes a backup if URL has none, if the newest is older than --keep, and after a gap: when the
    nodes have dropped the log that was next. Waits while the cluster or URL is unavailable.
    Requires an admin token.
    """
    from cute_logger.client.api.backups import BackupCalls
    from cute_logger.client.api.base import Calls

    from ...backup.archiver import Archiver

    with report_errors():
        location = parse_location(url)
        async with create_client(Calls, server) as reads, create_client(Calls, server) as reports:
            archiver = Archiver(
                BackupCalls(reads),
                BackupCalls(reports),
                location,
                every_s=every / 1000,
                keep_s=keep / 1000,
                say=lambda text: print(f"cute: {text}", file=sys.stderr, flush=True),
            )
            running = asyncio.create_task(archiver.run())
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, running.cancel)
            with suppress(asyncio.CancelledError):
                await running


@backup.command(epilog="Example: cute backup unfollow")
@server_option
@async_command
async def unfollow(server: str | None) -> None:
    """Stop monitoring the archive's lag, after `cute backup follow` was stopped permanently.

    The archive itself is not changed.
    """
    from cute_logger.client.api.backups import BackupCalls

    async with connected_client(server) as client:
        await BackupCalls(client).forget_archive()
    print("the archive is not monitored until `cute backup follow` reports again")


@backup.command("ls", epilog="Example: cute backup ls /mnt/backups")
@url_argument
@owner_option
@json_option
def list_(url: str, cluster_id: str | None, as_json: bool) -> None:
    """List the backups at URL, the oldest first. Exit status 1 if one cannot be read.

    With an archive, also lists the periods in which any moment can be restored.
    """
    found, damages = [], []
    with report_errors():
        location = parse_location(url)
        if location.url.startswith("/") and not os.path.isdir(location.url):
            raise BadBackup(f"no such folder: {location.url}")
        files = backups_in(location, *([known_owner(location, cluster_id)] if cluster_id else []))
        for name in (names := [each.name for each in files]):
            try:
                found.append(load_manifest(location, name))
            except BadBackup as error:
                damages.append(str(error))
        archives = archives_in(location, names)
    ranges = [row for archive in archives for row in _ranges_json(archive)]
    damages += [
        archive.describe_hole(*hole) for archive in archives for hole in archive.missing_ranges()
    ]
    if as_json:
        facts = {"backups": [backup_json(each) for each in found], "damages": damages}
        print_json(facts | ({"archive": ranges} if archives else {}))
    else:
        rows = [
            (time_text(each.timestamp), each.index, len(each.streams), each.bytes, each.cluster_id)
            for each in found
        ]
        print_table(("TIME", "INDEX", "STREAMS", "BYTES", "CLUSTER"), rows)
        if ranges:
            print()
            periods = [
                ("archive", each["from"], each["until"], each["last_index"], each["cluster_id"][:8])
                for each in ranges
            ]
            print_table(("SOURCE", "FROM", "UNTIL", "LAST INDEX", "CLUSTER"), periods)
        for name in first_after_rollbacks(files):
            click.echo(f"cute: after a rollback, a new history begins with {name}", err=True)
        for damage in damages or ([] if found else [f"there is no backup at {location.url}"]):
            click.echo(f"cute: {damage}", err=True)
    if damages:
        raise click.exceptions.Exit(1)


def _ranges_json(archive: Archive) -> list[dict[str, Any]]:
    return [
        each._asdict()
        | {
            "from": time_text(each.first_timestamp),
            "until": time_text(each.last_timestamp),
            "bytes": sum(file.size for file in archive.chain(each.first_index)),
            "cluster_id": archive.cluster_id,
        }
        for each in archive.ranges()
    ]
