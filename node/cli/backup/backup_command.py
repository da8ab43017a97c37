"""`cute backup`: the commands that create, list, verify and restore backups."""

from __future__ import annotations

import logging
import os
import sys
import time
from dataclasses import asdict
from typing import Any

import click

from cute_logger.common.moments import moment_text
from cute_logger.storage.errors import StorageError

from ..connect import connected, json_option, on_loop, server_option, urls_of
from ..output import byte_progress, print_json, print_result, print_table
from ..positions import LocalPath, span_ms
from ..recover_command import cluster_of, cluster_option, print_recovery
from .catalog import UNUSED_S, Backup, BadBackup, load, names_in, newest, prune, time_text
from .location import BackupLocation, location_at
from .options import RestorePointType, told, url_argument
from .owners import check_predecessors, known_owner, one_owner, owner_option
from .point_in_time import PointInTimeRestore, RestorePoint, around
from .stream_return_command import restore_stream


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
    " such as 30d; at least 1d.",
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
            except StorageError as error:
                failure = (
                    f"the backup succeeded, but some old backups could not be removed: {error}"
                )
    facts = _facts(made) | {"sent_bytes": taken.sent_bytes, "removed": len(removed)}
    facts["url"] = location.url
    if as_json:
        print_json(facts)
    else:
        print(
            f"backup {time_text(made.timestamp)} at index {made.index}: {len(made.streams)} streams"
            f", {made.bytes} bytes, {taken.sent_bytes} sent in {time.monotonic() - began:.1f} s"
            f" to {location.url}"
        )
        if removed:
            print(f"{len(removed)} older backups removed")
    if failure is not None:
        raise click.ClickException(failure)


async def _followers_first(server: str | None) -> str:
    """Return the nodes to ask, followers first: they have less to do than the leader."""
    async with connected(server) as client:
        nodes = (await client.cluster()).nodes
    followers = [node.http for node in nodes if node.connected and node.state == "follower"]
    return ",".join([*(url for url in followers if url), *urls_of(server)])


@backup.command("ls", epilog="Example: cute backup ls /mnt/backups")
@url_argument
@owner_option
@json_option
def list_(url: str, cluster_id: str | None, as_json: bool) -> None:
    """List the backups at URL, the oldest first. Exit status 1 if one cannot be read."""
    found, damages = [], []
    with told():
        location = location_at(url)
        if location.url.startswith("/") and not os.path.isdir(location.url):
            raise BadBackup(f"no such folder: {location.url}")
        for name in _names(location, cluster_id):
            try:
                found.append(load(location, name))
            except BadBackup as error:
                damages.append(str(error))
    if as_json:
        print_json({"backups": [_facts(each) for each in found], "damages": damages})
    else:
        rows = [
            (time_text(each.timestamp), each.index, len(each.streams), each.bytes, each.cluster_id)
            for each in found
        ]
        print_table(("TIME", "INDEX", "STREAMS", "BYTES", "CLUSTER"), rows)
        for damage in damages or ([] if found else [f"there is no backup at {location.url}"]):
            click.echo(f"cute: {damage}", err=True)
    if damages:
        sys.exit(1)


def _names(location: BackupLocation, cluster_id: str | None) -> list[str]:
    """Return the names of the selected backups, oldest first. Raises BadBackup."""
    return names_in(location, *([known_owner(location, cluster_id)] if cluster_id else []))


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

    Exit status 1 if one cannot, or if there is none.
    """
    from .restoring import check

    known: dict[str, Any] = {}
    sound, damages = 0, []
    with told(), byte_progress("verifying") as bar:
        location = location_at(url)
        for name in reversed(_names(location, cluster_id)):
            try:
                check(location, load(location, name), bar, known)
                sound += 1
            except BadBackup as error:
                damages.append({"backup": name, "reason": str(error)})
                if not as_json:
                    bar.print(f"damage\t{name}\t{error}")
    print_result(
        {"sound": sound, "damages": damages},
        f"{sound} backups can be restored, {len(damages)} cannot",
        as_json=as_json,
    )
    if damages or not sound:
        sys.exit(1)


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
@owner_option
@json_option
def restore(
    url: str,
    data: str,
    node: str,
    cluster: str,
    until: RestorePoint | None,
    cluster_id: str | None,
    as_json: bool,
) -> None:
    """Restore the newest backup at URL as the data of a new cluster's first node.

    Then start that node, and the others with empty folders: they fetch everything from it. The new
    cluster has its own id, so nodes and sessions of the old one are refused. If several clusters
    share the URL, choose one with --cluster-id or at the prompt.

    With --until, restores the newest backup before that point, plus the next backup's records up to
    that point. Group offsets and settings come from the earlier backup, and anything deleted or
    trimmed since then reappears.
    """
    from .restoring import build

    addresses = cluster_of(cluster, node)
    # Warnings about rebuilt indexes and changed members are expected during a restore.
    logging.getLogger("cute_logger").setLevel(logging.ERROR)
    if until is not None and until.stream is None:
        print(f"restoring up to {moment_text(until.timestamp)}", file=sys.stderr)
    with told():
        location = location_at(url)
        owner = known_owner(location, cluster_id) if cluster_id else one_owner(location)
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
    if as_json:
        print_json(asdict(done) | {"backup": _facts(backup), "lacking": lacking})
        return
    print(f"restored backup {time_text(backup.timestamp)} of cluster {backup.cluster_id}")
    print(f"to {os.path.abspath(data)}")
    if roll_forward is not None:
        print(f"and the records until {until}, which the next backup has")
    elif until is not None:
        print("what came after it is in no later backup of that cluster")
    for name in lacking:
        print(f"{name} may end earlier: deleted, trimmed or compacted before that backup")
    print_recovery(done, [name for name in addresses if name != node])
