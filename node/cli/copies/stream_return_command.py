"""`cute backup restore-stream`: one stream back into a running cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click

from ....replication.partitions import partition_name, partitions_of
from ..connect import connected, json_option, on_loop, server_option
from ..output import byte_progress, print_json, print_table
from .catalog import Backup, BadBackup, State, load, names_in, state_of, time_text
from .location import BackupLocation, location_at
from .options import RestorePointType, told, url_argument
from .owners import known_owner, one_owner, owner_option
from .point_in_time import RestorePoint

if TYPE_CHECKING:
    from ....client import AsyncClient
    from .stream_return import Brought


@click.command(
    "restore-stream",
    epilog="Example: cute backup restore-stream /mnt/backups orders",
)
@url_argument
@click.argument("stream")
@click.option("target", "--as", metavar="NAME", help="The stream to make, by default STREAM.")
@click.option(
    "--until",
    type=RestorePointType(),
    metavar="TIME|STREAM:OFFSET",
    help="Take the newest backup from before.",
)
@owner_option
@server_option
@json_option
@on_loop
async def restore_stream(
    url: str,
    stream: str,
    target: str | None,
    until: RestorePoint | None,
    cluster_id: str | None,
    server: str | None,
    as_json: bool,
) -> None:
    """Bring a deleted STREAM back from the newest backup at URL that has it.

    With all partitions, settings and indexes, and every group goes on where it was when the backup
    was made. Of a stream that is there and was trimmed too far, --as brings the missing records
    back under another name. What was broken off goes on when the same is typed again.
    """
    from ....client import LeaseLost
    from .stream_return import StreamReturn

    async with connected(server) as client:
        with told():
            location = location_at(url)
            owner = await _owner(client, location, cluster_id)
            identity, starts = await _found(client, stream)
            backup, state = _newest_with(location, owner, until, stream, identity, starts)
            names = partitions_of(state.machine.streams, stream)
            is_trimmed = identity == state.machine.streams[stream].identity
            if is_trimmed and target in (None, stream):
                reason = f"{stream} is there, and lacks only what was trimmed"
                raise click.UsageError(f"{reason}: --as NAME brings that back as another stream")
            target = target or stream
            await _create(client, state, names, target)
            partitions = {name: partition_name(target, at) for at, name in enumerate(names)}
            with byte_progress("restoring") as bar:
                below = starts if is_trimmed else {}
                returned = StreamReturn(client, location, backup, state, bar, below=below)
                try:
                    found = await returned.bring(partitions)
                except LeaseLost as error:
                    reason = f"{error}: stop the consumers of {target}, then type the same again"
                    raise click.ClickException(reason) from error
    _tell(backup, target, found, as_json=as_json)


async def _owner(client: AsyncClient, location: BackupLocation, wanted: str | None) -> str:
    """Return the id of the cluster whose backups are meant: this one's, if it has any."""
    if wanted:
        return known_owner(location, wanted)
    own = (await client.cluster()).cluster_id
    return own if own and names_in(location, own) else one_owner(location)


async def _found(client: AsyncClient, stream: str) -> tuple[str | None, dict[str, int]]:
    """Return the id of the existing stream, and the first offset of each of its partitions."""
    from ....client import UnknownStream

    try:
        there = await client.stream(stream)
    except UnknownStream:
        return None, {}
    names = there.partitions or [stream]
    return there.id, {name: (await client.stream(name)).log_start_offset for name in names}


def _newest_with(
    location: BackupLocation,
    owner: str,
    until: RestorePoint | None,
    name: str,
    identity: str | None,
    starts: Mapping[str, int],
) -> tuple[Backup, State]:
    """Return the newest backup with records that the existing stream lacks. Raises BadBackup.

    The existing stream has the id `identity`, and its partitions begin at `starts`.
    """
    for each in reversed(names_in(location, owner)):
        if until is not None and not until.is_behind(location, each):
            continue
        backup = load(location, each)
        if name in backup.streams:
            state = state_of(location, backup)
            streams = state.machine.streams
            if identity != streams[name].identity or any(
                streams[each].log_start_offset < starts[each]
                for each in partitions_of(streams, name)
            ):
                return backup, state
    more = " that it does not have now" if starts else ""
    raise BadBackup(f"no backup of cluster {owner} at {location.url} has records of {name}{more}")


async def _create(client: AsyncClient, state: State, names: Sequence[str], target: str) -> None:
    """Make the stream with the settings and indexes that it had."""
    count = len(names) if len(names) > 1 else None
    streams = state.machine.streams
    await client.create_stream(target, streams[names[0]].config, partitions=count)
    for at, old in enumerate(names):
        for name, index in streams[old].indexes.items():
            await client.create_index(partition_name(target, at), name, index.on, kind=index.kind)


def _tell(backup: Backup, target: str, found: Sequence[Brought], *, as_json: bool) -> None:
    count = sum(each.records for each in found)
    if as_json:
        groups = [
            {
                "group": progress.group,
                "stream": each.name,
                "offset": progress.offset,
                "open": progress.open,
            }
            for each in found
            for progress in each.groups
        ]
        time = time_text(backup.timestamp)
        print_json({"stream": target, "records": count, "backup": time, "groups": groups})
        return
    print(f"{target} has its {count} records of {time_text(backup.timestamp)} again")
    rows = [
        (
            progress.group,
            each.name,
            min([progress.offset, *progress.open]),
            each.records - progress.offset + len(progress.open),
        )
        for each in found
        for progress in each.groups
    ]
    if rows:
        print("groups go on there:")
        print_table(("GROUP", "STREAM", "OFFSET", "BEHIND"), rows)
