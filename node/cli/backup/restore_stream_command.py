"""`cute backup restore-stream`: restore one stream into a running cluster."""

from __future__ import annotations

import asyncio
import logging
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from typing import TYPE_CHECKING

import click

from cute_logger.common.units import counted
from cute_logger.replication.model.partitions import partition_name, partitions_of
from cute_logger.replication.model.patterns import is_order, patterns_of

from ...backup.archive import Archive
from ...backup.catalog import Backup, BadBackup, State, load, names_in, state_of, time_text
from ...backup.location import BackupLocation, location_at
from ...backup.point_in_time import RestorePoint
from ..connect import connected, json_option, on_loop, server_option
from ..output import ByteBar, byte_progress, print_json, print_table
from .options import RestorePointType, told, url_argument
from .owners import known_owner, one_owner, owner_option, owners_with

if TYPE_CHECKING:
    from cute_logger.client import AsyncClient
    from cute_logger.replication.state.machine import StateMachine

    from ...backup.deletion_search import LastMoment
    from ...backup.restore_stream import Brought

ARCHIVE_WAIT_S = 15.0
"""Time to wait for a recent deletion to be archived; by default that takes up to 10 s."""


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
    from cute_logger.client import LeaseLost, StreamExists

    from ...backup.restore_stream import Occupied, StreamReturn
    from ...backup.stream_source import archive_source, backup_source

    async with connected(server) as client:
        with told(), ExitStack() as stack:
            location = location_at(url)
            owner = await _owner(client, location, cluster_id)
            identity, starts = await _found(client, stream)
            bar = stack.enter_context(byte_progress("restoring"))
            lacks = partial(_has_missing_records, name=stream, identity=identity, starts=starts)
            archive, moment = None if no_archive else Archive(location, owner), None
            if archive is not None and archive.pieces:
                moment = _last_moment(archive, until, stream, lacks, bar)
                if moment and not moment.is_exact and await _await_archive(client, archive):
                    archive = Archive(location, owner)
                    moment = _last_moment(archive, until, stream, lacks, bar)
            if archive is not None and moment is not None:
                if not moment.is_exact:
                    click.echo(
                        f"warning: the archive does not reach the deletion or trim of {stream}:"
                        f" changes after {time_text(moment.timestamp)} may be missing",
                        err=True,
                    )
                logging.getLogger("cute_logger").setLevel(logging.ERROR)  # as in `restore`
                source = stack.enter_context(archive_source(archive, moment, bar))
            else:
                backup, state = _newest_with(location, owner, until, stream, lacks, starts)
                if until is None:
                    _check_only_one(location, backup, state, stream)
                source = backup_source(location, backup, state, bar)
            backup, machine = source.backup, source.machine
            names = partitions_of(machine.streams, stream)
            is_trimmed = identity == machine.streams[stream].identity
            if is_trimmed and target in (None, stream):
                reason = f"{stream} exists and is missing only trimmed records"
                raise click.UsageError(f"{reason}: use --as NAME to restore them as a new stream")
            target = target or stream
            partitions = {name: partition_name(target, at) for at, name in enumerate(names)}
            below = starts if is_trimmed else {}
            returned = StreamReturn(client, source, below=below)
            try:
                await _create(client, machine, names, target)
                await returned.check_free(partitions)  # first: another stream gets no index
                await _create_indexes(client, machine, partitions)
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


def _has_missing_records(
    machine: StateMachine, *, name: str, identity: str | None, starts: Mapping[str, int]
) -> bool:
    """Return whether `machine` has another stream `name` than the existing one, or older records.

    The existing stream has the id `identity`, and its partitions begin at `starts`.
    """
    streams = machine.streams
    return identity != streams[name].identity or any(
        streams[each].log_start_offset < starts.get(each, 0)
        for each in partitions_of(streams, name)
    )


def _last_moment(
    archive: Archive,
    until: RestorePoint | None,
    name: str,
    lacks: Callable[[StateMachine], bool],
    bar: ByteBar,
) -> LastMoment | None:
    """Return the moment to restore; None if the archive has none. Raises BadBackup, UsageError."""
    from ...backup.deletion_search import last_moments
    from ...backup.planning import plan_replay

    if until is not None:
        if (replay := plan_replay(archive, until, bar)) is None:
            return None
        last_index = None if replay.is_at_end else replay.end_index()
        return next(last_moments(archive, name, bar, lacks, last_index), None)
    moments = last_moments(archive, name, bar, lacks)
    if (newest := next(moments, None)) is None:
        return None
    choices = [newest]
    with suppress(BadBackup):  # a damaged old piece must not stop the restore of a newer stream
        choices.extend(each for each in moments if each.records)
    _refuse_several(name, [(each.timestamp, each.records) for each in choices])
    return newest


async def _await_archive(client: AsyncClient, archive: Archive) -> bool:
    """Wait a while for the archive to catch up with the cluster; return whether it has grown."""
    info, deadline = await client.cluster(), time.monotonic() + ARCHIVE_WAIT_S
    if info.cluster_id != archive.cluster_id:
        return False
    end = first_end = archive.pieces[-1].last
    while end < info.commit_index and time.monotonic() < deadline:
        await asyncio.sleep(0.5)
        pieces = Archive(archive.location, archive.cluster_id).pieces
        end = max((each.last for each in pieces), default=end)
    return end > first_end


def _newest_with(
    location: BackupLocation,
    owner: str,
    until: RestorePoint | None,
    name: str,
    lacks: Callable[[StateMachine], bool],
    starts: Mapping[str, int],
) -> tuple[Backup, State]:
    """Return the newest backup with records that the existing stream lacks. Raises BadBackup."""
    for each in reversed(names_in(location, owner)):
        if until is not None and not until.is_behind(location, each):
            continue
        backup = load(location, each)
        if name in backup.streams:
            state = state_of(location, backup)
            if lacks(state.machine):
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
    _refuse_several(name, [(each.timestamp, _count_in(each, name)) for each in choices])


def _refuse_several(name: str, choices: Sequence[tuple[int, int]]) -> None:
    """Raise click.UsageError if there is a choice of streams, each with its time and records."""
    if len(choices) > 1:
        # Scripts parse these lines, so "records" has no singular here.
        lines = "".join(f"  --until {time_text(ms)}  {count} records\n" for ms, count in choices)
        raise click.UsageError(
            f"{name} was deleted and recreated: there are {len(choices)} different streams"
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


async def _create(
    client: AsyncClient, machine: StateMachine, names: Sequence[str], target: str
) -> None:
    """Create the stream with its original settings and partitions."""
    count = len(names) if len(names) > 1 else None
    await client.create_stream(target, machine.streams[names[0]].config, partitions=count)


async def _create_indexes(
    client: AsyncClient, machine: StateMachine, partitions: Mapping[str, str]
) -> None:
    for old, new in partitions.items():
        for name, index in machine.streams[old].indexes.items():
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
