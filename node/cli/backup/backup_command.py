"""`cute backup`: the commands that create, list, verify and restore backups and the archive."""

from __future__ import annotations

import asyncio
import logging
import os
import shlex
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from cute_logger.common.moments import moment_text
from cute_logger.common.units import counted
from cute_logger.storage.errors import StorageError

from ..connect import client_of, connected, json_option, on_loop, server_option, urls_of
from ..output import ByteBar, byte_progress, print_json, print_result, print_table
from ..positions import LocalPath, span_ms
from ..recover_command import cluster_of, cluster_option, print_recovery
from .archive import Archive, archives_in
from .catalog import UNUSED_S, Backup, BadBackup, load, names_in, newest, prune, time_text
from .location import BackupLocation, location_at
from .options import RestorePointType, told, url_argument
from .owners import check_predecessors, known_owner, one_owner, owner_option
from .point_in_time import PointInTimeRestore, RestorePoint, around
from .stream_return_command import restore_stream

if TYPE_CHECKING:
    from cute_logger.replication.engine.forced_recovery import Recovery

    from .replaying import Replay


@click.group(epilog="Example: cute backup create /mnt/backups")
def backup() -> None:
    """Back up the whole cluster to a folder or object storage (s3://…), and restore it."""


backup.add_command(restore_stream)


def _keep_ms(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    keep_ms = span_ms(ctx, param, value)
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
    callback=_keep_ms,
    help="Afterwards, remove this cluster's backups that are not needed to restore this far back,"
    " and the archive before them; such as 30d, at least 1d.",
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
@on_loop
async def create(
    url: str, keep: int | None, predecessors: tuple[str, ...], server: str | None, as_json: bool
) -> None:
    """Back up the cluster to URL. Data that is already there is not sent again.

    The backup is read from a follower while the cluster keeps serving, and contains everything
    acknowledged before it started: records, settings, groups, idempotency keys and tokens. The
    cluster must have a leader.

    Several clusters can share one URL.
    """
    from cute_logger.client.api.backups import BackupCalls

    from .taking import take

    began = time.monotonic()
    with told():
        location = location_at(url)
        async with connected(await _followers_first(server)) as client:
            await check_predecessors(client, predecessors)
            calls = BackupCalls(client)
            with byte_progress("copying") as bar:
                taken = await take(calls, location, bar)
            made = taken.backup
            await calls.note(name=made.label, url=location.url, index=made.index, size=made.bytes)
        removed, failure = list[str](), None
        if keep is not None:
            owners = (made.cluster_id, *predecessors)
            try:
                removed = prune(location, owners, keep, time.time_ns() // 1_000_000)
                for owner in owners:
                    Archive(location, owner).expire()
            except (StorageError, OSError) as error:
                failure = (
                    f"the backup succeeded, but some old backups could not be removed: {error}"
                )
    facts = _facts(made) | {"sent_bytes": taken.sent_bytes, "removed": len(removed)}
    facts["url"] = location.url
    if as_json:
        print_json(facts)
    else:
        print(
            f"backup {time_text(made.timestamp)} at index {made.index}:"
            f" {counted(len(made.streams), 'stream')}, {made.bytes} bytes, {taken.sent_bytes} sent"
            f" in {time.monotonic() - began:.1f} s to {location.url}"
        )
        if removed:
            print(f"{counted(len(removed), 'older backup')} removed")
    if failure is not None:
        raise click.ClickException(failure)


async def _followers_first(server: str | None) -> str:
    """Return the nodes to ask, followers first: they have less to do than the leader."""
    async with connected(server) as client:
        nodes = (await client.cluster()).nodes
    followers = [node.http for node in nodes if node.connected and node.state == "follower"]
    return ",".join([*(url for url in followers if url), *urls_of(server)])


def _at_least_ms(minimum: int, text: str) -> Callable[[click.Context, click.Parameter, str], int]:
    def parse(ctx: click.Context, param: click.Parameter, value: str) -> int:
        span = span_ms(ctx, param, value) or 0
        if span < minimum:
            raise click.BadParameter(f"expected at least {text}, got {value}")
        return span

    return parse


@backup.command(epilog="Example: cute backup follow /mnt/backups --keep 7d")
@url_argument
@click.option(
    "--keep",
    metavar="AGE",
    default="7d",
    show_default=True,
    callback=_at_least_ms(1000, "1s"),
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
@on_loop
async def follow(url: str, keep: int, every: int, server: str | None) -> None:
    """Archive every change to URL until stopped, so that any moment can be restored.

    Takes a backup if URL has none, if the newest is older than --keep, and after a gap: when the
    nodes have dropped the log that was next. Waits while the cluster or URL is unavailable.
    Requires an admin token.
    """
    from cute_logger.client.api.backups import BackupCalls
    from cute_logger.client.api.base import Calls

    from .following import Archiver

    with told():
        location = location_at(url)
        async with client_of(Calls, server) as reads, client_of(Calls, server) as reports:
            archiver = Archiver(
                BackupCalls(reads),
                BackupCalls(reports),
                location,
                every_s=every / 1000,
                keep_s=keep / 1000,
            )
            running = asyncio.create_task(archiver.run())
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, running.cancel)
            with suppress(asyncio.CancelledError):
                await running


@backup.command(epilog="Example: cute backup unfollow")
@server_option
@on_loop
async def unfollow(server: str | None) -> None:
    """Stop monitoring the archive's lag, after `cute backup follow` was stopped permanently.

    The archive itself is not changed.
    """
    from cute_logger.client.api.backups import BackupCalls

    async with connected(server) as client:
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
    with told():
        location = location_at(url)
        if location.url.startswith("/") and not os.path.isdir(location.url):
            raise BadBackup(f"no such folder: {location.url}")
        for name in (names := _names(location, cluster_id)):
            try:
                found.append(load(location, name))
            except BadBackup as error:
                damages.append(str(error))
        archives = archives_in(location, names)
    ranges = [row for archive in archives for row in _range_facts(archive)]
    damages += [archive.describe_hole(*hole) for archive in archives for hole in archive.holes()]
    if as_json:
        facts = {"backups": [_facts(each) for each in found], "damages": damages}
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
        for damage in damages or ([] if found else [f"there is no backup at {location.url}"]):
            click.echo(f"cute: {damage}", err=True)
    if damages:
        raise click.exceptions.Exit(1)


def _names(location: BackupLocation, cluster_id: str | None) -> list[str]:
    """Return the names of the selected backups, oldest first. Raises BadBackup."""
    return names_in(location, *([known_owner(location, cluster_id)] if cluster_id else []))


def _range_facts(archive: Archive) -> list[dict[str, Any]]:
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


def _facts(backup: Backup) -> dict[str, object]:
    return {
        "time": time_text(backup.timestamp),
        "timestamp": backup.timestamp,
        "cluster_id": backup.cluster_id,
        "index": backup.index,
        "bytes": backup.bytes,
        "streams": backup.streams,
    }


@backup.command(epilog="Example: cute backup verify /mnt/backups")
@url_argument
@owner_option
@json_option
def verify(url: str, cluster_id: str | None, as_json: bool) -> None:
    """Read all backups at URL, and check that each can be restored.

    Replays the archive from each backup to the next, and compares the result with that backup.

    Exit status 1 if anything is damaged, or if there is no backup.
    """
    from .replaying import check_archive
    from .restoring import check

    known: dict[str, Any] = {}
    sound, damages = 0, []
    with told(), byte_progress("verifying") as bar:
        location = location_at(url)
        for name in reversed(names := _names(location, cluster_id)):
            try:
                check(location, load(location, name), bar, known)
                sound += 1
            except BadBackup as error:
                damages.append({"backup": name, "reason": str(error)})
                if not as_json:
                    bar.print(f"damage\t{name}\t{error}")
        facts: dict[str, Any] = {"sound": sound, "damages": damages}
        text = f"{counted(sound, 'backup')} can be restored, {len(damages)} cannot"
        for archive in archives_in(location, names):
            count, found = check_archive(archive, bar)
            for name, reason in found:
                damages.append({"backup": name, "reason": reason})
                if not as_json:
                    bar.print(f"damage\t{name}\t{reason}")
            facts["replayed"] = facts.get("replayed", 0) + count
            state = "is damaged" if found else "is sound"
            text += f"\nthe archive of {archive.cluster_id} {state}: {count} entries replayed"
    print_result(facts, text, as_json=as_json)
    if damages or not sound:
        raise click.exceptions.Exit(1)


@backup.command(
    epilog="Example: cute backup restore /mnt/backups --data /var/lib/cute --id n1 "
    "--cluster n1=10.0.0.1:9101,n2=10.0.0.2:9101,n3=10.0.0.3:9101"
)
@url_argument
@click.option(
    "--data",
    metavar="DIR",
    type=LocalPath(file_okay=False),
    required=True,
    help="An empty or new folder.",
)
@click.option("--id", "node", metavar="ID", required=True, help="The node that will own the data.")
@cluster_option
@click.option(
    "--until",
    type=RestorePointType(),
    metavar="TIME|STREAM:OFFSET",
    help="Restore up to this time, or to just before this offset of a stream.",
)
@click.option(
    "--until-index",
    type=click.IntRange(1),
    metavar="INDEX",
    help="Restore up to and including this Raft index, from the archive.",
)
@click.option(
    "--until-deleted",
    metavar="STREAM",
    help="Restore all streams to just before the last deletion of STREAM in the archive.",
)
@click.option("--no-archive", is_flag=True, help="Ignore the archive, and use only the backups.")
@owner_option
@json_option
def restore(
    url: str,
    data: str,
    node: str,
    cluster: str,
    until: RestorePoint | None,
    until_index: int | None,
    until_deleted: str | None,
    no_archive: bool,
    cluster_id: str | None,
    as_json: bool,
) -> None:
    """Restore the newest backup and the archive at URL as the data of a new cluster's first node.

    Then start that node, and the others with empty folders: they fetch everything from it. The new
    cluster has its own id, so nodes and sessions of the old one are refused. If several clusters
    share the URL, choose one with --cluster-id or at the prompt.

    With an archive (`cute backup follow`), restores exactly the state at --until. The default is
    the archive's end, which includes any mistaken deletion. A point in a gap is refused.

    Without one, --until restores the newest backup before that point, plus the next backup's
    records up to that point. Group offsets and settings come from the earlier backup, and anything
    deleted or trimmed since then reappears. A warning names what may be inconsistent.
    """
    from .restoring import build

    _check_one_end(until, until_index, until_deleted, no_archive=no_archive)
    addresses = cluster_of(cluster, node)
    others = [name for name in addresses if name != node]
    # Warnings about rebuilt indexes and changed members are expected during a restore.
    logging.getLogger("cute_logger").setLevel(logging.ERROR)
    if until is not None and until.stream is None:
        print(f"restoring up to {moment_text(until.timestamp, exact=True)}", file=sys.stderr)
    with told():
        location = location_at(url)
        owner = known_owner(location, cluster_id) if cluster_id else one_owner(location)
    with told(), byte_progress("restoring") as bar:
        ends = until, until_index, until_deleted
        replay = None if no_archive else _plan(Archive(location, owner), *ends, bar)
        if replay is not None:
            bar.restart("restoring", replay.backup.bytes)
            done = build(location, replay.backup, data.rstrip("/"), node, addresses, bar, replay)
    if replay is not None:
        if replay.deleted_at is not None:
            _warn([f"{until_deleted} was deleted at {time_text(replay.deleted_at)}"])
        _print_replay(replay, done, data, others, as_json=as_json)
        return
    with told(), byte_progress("restoring") as bar:
        if until is not None:
            backup, later = around(location, owner, until)
        else:
            backup, later = newest(location, owner), None
        roll_forward = None
        if until is not None and later is not None:
            roll_forward = PointInTimeRestore(location, backup, later, until)
        done = build(location, backup, data.rstrip("/"), node, addresses, bar, roll_forward)
    lacking = sorted(roll_forward.lacking) if roll_forward is not None else []
    facts = asdict(done) | {"backup": _facts(backup), "lacking": lacking}
    warnings = []
    if roll_forward is not None and (warnings := roll_forward.differences.warnings()):
        words = ["cute", "backup", "restore", location.url, "--data", data, "--id", node]
        words += ["--cluster", cluster, "--cluster-id", owner, "--no-archive"]
        command = shlex.join([*words, "--until", time_text(backup.timestamp)])
        warnings += [
            f"to restore the earlier backup alone, which is consistent, empty {data} and run:"
        ]
        warnings += [
            f"  {command}",
            "with `cute backup follow`, any moment can be restored exactly",
        ]
        facts["differences"] = roll_forward.differences._asdict() | {
            "may_be_torn": roll_forward.differences.may_be_torn,
            "command": command,
        }
    if as_json:
        print_json(facts)
        _warn(warnings)
        return
    print(f"restored backup {time_text(backup.timestamp)} of cluster {backup.cluster_id}")
    print(f"to {os.path.abspath(data)}")
    if roll_forward is not None:
        print(f"and the records up to {until}, from the next backup")
    elif until is not None:
        print("that cluster has no later backup, so later changes are not restored")
    for name in lacking:
        print(f"{name} may lack records: it was deleted, trimmed or compacted before that backup")
    print_recovery(done, others)
    _warn(warnings)


def _check_one_end(
    until: RestorePoint | None, index: int | None, deleted: str | None, *, no_archive: bool
) -> None:
    """Raise click.UsageError if the options that end a restore contradict each other."""
    if index is not None and (until is not None or no_archive):
        raise click.UsageError("--until-index cannot be combined with --until or --no-archive")
    if deleted is not None and (until is not None or index is not None or no_archive):
        raise click.UsageError(
            "--until-deleted cannot be combined with --until, --until-index or --no-archive"
        )


def _warn(lines: list[str]) -> None:
    """Write to stderr, after everything that was printed so far."""
    sys.stdout.flush()
    for line in lines:
        click.echo(line, err=True)


def _plan(
    archive: Archive,
    until: RestorePoint | None,
    until_index: int | None,
    until_deleted: str | None,
    bar: ByteBar,
) -> Replay | None:
    from .planning import plan_replay, plan_replay_to_deletion, plan_replay_to_index

    if until_deleted is not None:
        return plan_replay_to_deletion(archive, until_deleted, bar)
    if until_index is not None:
        return plan_replay_to_index(archive, until_index, bar)
    return plan_replay(archive, until, bar)


def _print_replay(
    replay: Replay, done: Recovery, data: str, others: list[str], *, as_json: bool
) -> None:
    backup, is_at_end = replay.backup, replay.is_at_end
    for hole in replay.holes if is_at_end else ():
        click.echo(f"cute: {hole}", err=True)
    if replay.clock_warning is not None:
        click.echo(f"cute: {replay.clock_warning}", err=True)
    if as_json:
        archive = {"timestamp": replay.timestamp, "is_at_end": is_at_end}
        archive["complete_until"] = replay.range.last_timestamp
        print_json(asdict(done) | {"backup": _facts(backup), "lacking": [], "archive": archive})
        return
    print(f"restored backup {time_text(backup.timestamp)} of cluster {backup.cluster_id}")
    print(f"to {os.path.abspath(data)}")
    print(f"and the archive up to index {done.last_index}, {time_text(replay.timestamp)}")
    if is_at_end:
        until = time_text(replay.range.last_timestamp)
        print(f"the archive ends there: changes after {until} may be missing")
    print_recovery(done, others)
