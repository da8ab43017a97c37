"""`cute backup restore-stream`: restore one stream into a running cluster."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING

import click

from cute_logger.replication.model.partitions import partition_name, partitions_of
from cute_logger.replication.model.patterns import is_order, patterns_of

from ..connect import connected, json_option, on_loop, server_option
from ..output import byte_progress, print_json, print_table
from .catalog import Backup, BadBackup, State, load, names_in, state_of, time_text
from .location import BackupLocation, location_at
from .options import RestorePointType, told, url_argument
from .owners import known_owner, one_owner, owner_option, owners_with
from .point_in_time import RestorePoint

if TYPE_CHECKING:
    from cute_logger.client import AsyncClient

    from .stream_return import Brought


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
    help="Use the newest backup before this point.",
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
    """Restore a deleted STREAM from the newest backup at URL that contains it.

    Restores all partitions, settings and indexes; every group resumes from its position in the
    backup, except that groups on a pattern get the records again: a warning names them.

    If the stream exists but was trimmed too far, --as restores the missing records under another
    name. To resume an interrupted restore, run the same command again.

    If the backups contain several streams of that name, because it was deleted and recreated, they
    are listed and you must choose one with --until.
    """
    from cute_logger.client import LeaseLost, StreamExists

    from .stream_return import Occupied, StreamReturn

    async with connected(server) as client:
        with told():
            location = location_at(url)
            owner = await _owner(client, location, cluster_id)
            identity, starts = await _found(client, stream)
            backup, state = _newest_with(location, owner, until, stream, identity, starts)
            if until is None:
                _check_only_one(location, backup, state, stream)
            names = partitions_of(state.machine.streams, stream)
            is_trimmed = identity == state.machine.streams[stream].identity
            if is_trimmed and target in (None, stream):
                reason = f"{stream} exists and is missing only trimmed records"
                raise click.UsageError(f"{reason}: use --as NAME to restore them as a new stream")
            target = target or stream
            partitions = {name: partition_name(target, at) for at, name in enumerate(names)}
            with byte_progress("restoring") as bar:
                below = starts if is_trimmed else {}
                returned = StreamReturn(client, location, backup, state, bar, below=below)
                try:
                    await _create(client, state, names, target)
                    await returned.check_free(partitions)  # first: another stream gets no index
                    await _create_indexes(client, state, partitions)
                    repeating = await _pattern_groups(client, [*partitions.values()])
                    for group, position in repeating:  # now: they may be running
                        click.echo(
                            f"warning: group {group} reads {position[1:]} in the global order, so"
                            f" it gets all restored records of {target} as new ones, even those"
                            " that it has processed (docs/runbooks/wrong-deletion.md)",
                            err=True,
                        )
                    found = await returned.bring(partitions)
                except LeaseLost as error:
                    reason = f"{error}: stop the consumers of {target}, then rerun this command"
                    raise click.ClickException(reason) from error
                except (Occupied, StreamExists) as error:
                    raise click.ClickException(
                        f"{error}\n--as NAME restores the backup's records as another stream. Or"
                        f" save the new ones with `cute export`, delete {target}, and restore with"
                        f" --until {time_text(backup.timestamp)} (docs/runbooks/wrong-deletion.md)"
                    ) from error
        await _tell(client, backup, target, found, repeating, as_json=as_json)


async def _owner(client: AsyncClient, location: BackupLocation, wanted: str | None) -> str:
    """Return the id of the cluster to restore from: by default this one, if it has backups."""
    if wanted:
        return known_owner(location, wanted)
    own = (await client.cluster()).cluster_id
    return own if own and names_in(location, own) else one_owner(location)


async def _found(client: AsyncClient, stream: str) -> tuple[str | None, dict[str, int]]:
    """Return the id of the existing stream, and the first offset of each of its partitions."""
    from cute_logger.client import UnknownStream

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
    when = f" from before {until}" if until is not None else ""
    reason = f"no backup of cluster {owner} at {location.url}{when} has records of {name}{more}"
    for other in owners_with(location, name, besides=owner):
        reason += f"; cluster {other} has backups of {name} there: --cluster-id {other}"
    raise BadBackup(reason)


def _check_only_one(location: BackupLocation, backup: Backup, state: State, name: str) -> None:
    """Raise click.UsageError if older backups have records of another stream of that name."""
    older = _of_older_streams(location, backup, name, state.machine.streams[name].id)
    choices = [backup, *(each for each in older if _count_in(each, name))]
    if len(choices) > 1:
        lines = "".join(
            f"  --until {time_text(each.timestamp)}  {_count_in(each, name)} records\n"
            for each in choices
        )
        raise click.UsageError(
            f"{name} was deleted and recreated: the backups have {len(choices)} different streams"
            f" of that name, the newest first:\n{lines}Choose one with --until; nothing was changed"
        )


def _count_in(backup: Backup, name: str) -> int:
    return sum(backup.streams[each] for each in partitions_of(backup.streams, name))


def _of_older_streams(
    location: BackupLocation, backup: Backup, name: str, number: int
) -> Iterator[Backup]:
    """Yield the last readable backup of each stream that had the name before stream `number`."""
    files = [each for each in names_in(location, backup.cluster_id) if each < backup.label]

    @cache
    def number_in(file: str) -> int:
        with suppress(BadBackup):  # a damaged old backup must not stop the restore of a sound one
            found = load(location, file)
            if name in found.streams:
                return state_of(location, found).machine.streams[name].id
        return 0

    def last_until(at: int) -> tuple[int, str]:
        """Return the stream's number and the file of the last backup up to `at` that has it."""
        having = (file for file in reversed(files[: at + 1]) if number_in(file))
        return next(((number_in(file), file) for file in having), (0, ""))

    # Streams' numbers only grow, so bisection spares reading hundreds of checkpoints.
    while end := bisect_left(range(len(files)), (number, ""), key=last_until):
        number, file = last_until(end - 1)
        if file:
            yield load(location, file)


async def _create(client: AsyncClient, state: State, names: Sequence[str], target: str) -> None:
    """Create the stream with its original settings and partitions."""
    count = len(names) if len(names) > 1 else None
    await client.create_stream(target, state.machine.streams[names[0]].config, partitions=count)


async def _create_indexes(client: AsyncClient, state: State, partitions: Mapping[str, str]) -> None:
    for old, new in partitions.items():
        for name, index in state.machine.streams[old].indexes.items():
            await client.create_index(new, name, index.on, kind=index.kind)


async def _pattern_groups(client: AsyncClient, streams: Sequence[str]) -> list[tuple[str, str]]:
    """Return the groups and their positions in the global order that match any of `streams`."""
    return [
        (group.name, each.stream)
        for group in await client.groups()
        for each in group.streams
        if is_order(each.stream) and any(map(patterns_of(each.stream[1:]).match, streams))
    ]


async def _tell(
    client: AsyncClient,
    backup: Backup,
    target: str,
    found: Sequence[Brought],
    repeating: Sequence[tuple[str, str]],
    *,
    as_json: bool,
) -> None:
    """Print what was restored, and where the backup's groups are in the cluster."""
    count, time = sum(each.records for each in found), time_text(backup.timestamp)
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
        facts = {"stream": target, "records": count, "backup": time, "groups": groups}
        print_json(facts | {"pattern_groups": again})
        return
    is_repeat = count and not placed and all(each.was_there for each in found)
    ending = "already: nothing was changed" if is_repeat else "again"
    print(f"{target} has its {count} records of {time} {ending}")
    if positions:
        print("groups are at:" if is_repeat else "groups go on there:")
        rows = [(group, each.stream, each.offset, each.lag) for group, each in positions]
        print_table(("GROUP", "STREAM", "OFFSET", "BEHIND"), rows)
