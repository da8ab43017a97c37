"""`cute backup restore-stream`: restore one stream into a running cluster."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING

import click

from cute_logger.common.units import counted

from ...backup.catalog import Backup, time_text
from ...backup.location import location_at
from ...backup.owners import InvalidChoice
from ...backup.point_in_time import RestorePoint
from ..connect import connected, json_option, on_loop, server_option
from ..output import byte_progress, print_json, print_table
from .options import RestorePointType, told, url_argument
from .owners import chosen_owner, owner_option

if TYPE_CHECKING:
    from cute_logger.client import AsyncClient

    from ...backup.restore_stream import RestoredPartition


@click.command(
    "restore-stream",
    epilog="Example: cute backup restore-stream /mnt/backups orders",
)
@url_argument
@click.argument("stream")
@click.option("target", "--as", metavar="NAME", help="The stream to create. Default: STREAM.")
@click.option(
    "--until",
    type=RestorePointType(),
    metavar="TIME|STREAM:OFFSET",
    help="Restore the stream as of this point; without an archive, as of the backup before it.",
)
@click.option("--no-archive", is_flag=True, help="Ignore the archive, and use only the backups.")
@owner_option
@server_option
@json_option
@on_loop
async def restore_stream(
    url: str,
    stream: str,
    target: str | None,
    until: RestorePoint | None,
    no_archive: bool,
    cluster_id: str | None,
    server: str | None,
    as_json: bool,
) -> None:
    """Restore a deleted STREAM from the archive at URL, or the newest backup that contains it.

    The archive is replayed up to the deletion, in a copy of the cluster's data under $TMPDIR.
    Restores all partitions, settings, indexes and group positions. Groups on a pattern get the
    records again: a warning names them.

    If the stream exists but was trimmed too far, --as restores the missing records under another
    name. To resume an interrupted restore, run the same command again.

    If several streams had that name, they are listed and you must choose one with --until.
    """
    from ...backup.stream_planning import plan_stream_restore, restore_into

    logging.getLogger("cute_logger").setLevel(logging.ERROR)  # as in `restore`
    async with connected(server) as client:
        with told(), ExitStack() as stack:
            location = location_at(url)
            owner = chosen_owner(location, cluster_id, (await client.cluster()).cluster_id)
            bar = stack.enter_context(byte_progress("restoring"))
            try:
                source, below = await plan_stream_restore(
                    client,
                    location,
                    owner,
                    stream,
                    target,
                    until,
                    stack,
                    bar,
                    _warn,
                    use_archive=not no_archive,
                )
            except InvalidChoice as error:
                raise click.UsageError(str(error)) from None
            target = target or stream
            found, repeating = await restore_into(client, source, stream, target, below, _warn)
        await _tell(client, source.backup, target, found, repeating, as_json=as_json)


def _warn(text: str) -> None:
    click.echo(f"warning: {text}", err=True)


async def _tell(
    client: AsyncClient,
    backup: Backup,
    target: str,
    found: Sequence[RestoredPartition],
    repeating: Sequence[tuple[str, str]],
    *,
    as_json: bool,
) -> None:
    """Print what was restored, and where the backup's groups are in the cluster."""
    count, when = sum(each.records for each in found), time_text(backup.timestamp)
    placed = {(one.group, each.name): one for each in found for one in each.groups}
    wanted = placed.keys() | {(group, each.name) for each in found for group in each.kept}
    positions = [
        (group.name, each)
        for group in (await client.groups() if wanted else [])
        for each in group.streams
        if (group.name, each.stream) in wanted
    ]
    if as_json:
        groups = []
        for group, each in positions:
            one = placed.get((group, each.stream))
            offset, opened = (one.offset, one.open) if one else (each.offset, ())
            groups.append({"group": group, "stream": each.stream, "offset": offset, "open": opened})
        again = [{"group": group, "stream": position} for group, position in repeating]
        facts = {"stream": target, "records": count, "backup": when, "groups": groups}
        print_json(facts | {"pattern_groups": again})
        return
    is_repeat = count and not placed and all(each.was_there for each in found)
    records = counted(count, "record")
    if is_repeat:
        print(f"{target} already has the {records} as of {when}: nothing was changed")
    else:
        print(f"restored {records} to {target}, as of {when}")
    if positions:
        print("groups are at:" if is_repeat else "groups resume at:")
        rows = [(group, each.stream, each.offset, each.lag) for group, each in positions]
        print_table(("GROUP", "STREAM", "OFFSET", "BEHIND"), rows)
