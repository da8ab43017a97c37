"""Choosing the state from which a stream is restored, and restoring it from there."""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial

from cute_logger.client import AsyncClient, LeaseLost, StreamExists, UnknownStream
from cute_logger.replication.model.partitions import partition_name, partitions_of
from cute_logger.replication.model.patterns import is_order, patterns_of
from cute_logger.replication.state.machine import StateMachine

from .archive import Archive
from .catalog import Backup, BadBackup, State, load, names_in, state_of, time_text
from .deletion_search import LastMoment, last_moments
from .location import BackupLocation
from .owners import InvalidChoice, owners_with
from .planning import plan_replay
from .point_in_time import RestorePoint
from .progress import Progress
from .restore_stream import Occupied, RestoredPartition, RestoreError, StreamRestorer
from .stream_source import Source, archive_source, backup_source

ARCHIVE_WAIT_S = 15.0
"""Time to wait for a recent deletion to be archived; by default that takes up to 10 s."""


async def plan_stream_restore(
    client: AsyncClient,
    location: BackupLocation,
    owner: str,
    stream: str,
    target: str | None,
    until: RestorePoint | None,
    stack: ExitStack,
    bar: Progress,
    warn: Callable[[str], None],
    *,
    use_archive: bool,
) -> tuple[Source, Mapping[str, int]]:
    """Return the source, which `stack` closes, and the offsets below which it is restored."""
    identity, starts = await _found(client, stream)
    lacks = partial(_has_missing_records, name=stream, identity=identity, starts=starts)
    archive, moment = Archive(location, owner) if use_archive else None, None
    if archive is not None and archive.pieces:
        moment = _last_moment(archive, until, stream, lacks, bar)
        if moment and not moment.is_exact and await _await_archive(client, archive):
            archive = Archive(location, owner)
            moment = _last_moment(archive, until, stream, lacks, bar)
    if archive is not None and moment is not None:
        if not moment.is_exact:
            warn(
                f"the archive does not reach the deletion or trim of {stream}:"
                f" changes after {time_text(moment.timestamp)} may be missing"
            )
        source = stack.enter_context(archive_source(archive, moment, bar))
    else:
        backup, state = _newest_with(location, owner, until, stream, lacks, starts)
        if until is None:
            _check_only_one(location, backup, state, stream)
        source = backup_source(location, backup, state, bar)
    is_trimmed = identity == source.machine.streams[stream].identity
    if is_trimmed and target in (None, stream):
        reason = f"{stream} exists and is missing only trimmed records"
        raise InvalidChoice(f"{reason}: use --as NAME to restore them as a new stream")
    return source, starts if is_trimmed else {}


async def restore_into(
    client: AsyncClient,
    source: Source,
    stream: str,
    target: str,
    below: Mapping[str, int],
    warn: Callable[[str], None],
) -> tuple[list[RestoredPartition], list[tuple[str, str]]]:
    """Create and fill `target`; return its partitions, and the groups on a matching pattern."""
    machine = source.machine
    names = partitions_of(machine.streams, stream)
    partitions = {name: partition_name(target, at) for at, name in enumerate(names)}
    restorer = StreamRestorer(client, source, below=below)
    try:
        await _create(client, machine, names, target)
        await restorer.check_free(partitions)  # first: another stream gets no index
        await _create_indexes(client, machine, partitions)
        repeating = await _pattern_groups(client, [*partitions.values()])
        for group, position in repeating:  # now: they may be running
            warn(
                f"group {group} reads {position[1:]} in the global order, so"
                f" it gets all restored records of {target} as new ones, even those"
                " that it has processed (docs/runbooks/wrong-deletion.md)"
            )
        return await restorer.restore(partitions), repeating
    except LeaseLost as error:
        reason = f"{error}: stop the consumers of {target}, then rerun this command"
        raise RestoreError(reason) from error
    except (Occupied, StreamExists) as error:
        raise RestoreError(
            f"{error}\n--as NAME restores the backup's records as another stream. Or"
            f" save the new ones with `cute export`, delete {target}, and restore with"
            f" --until {time_text(source.backup.timestamp)} (docs/runbooks/wrong-deletion.md)"
        ) from error


async def _found(client: AsyncClient, stream: str) -> tuple[str | None, dict[str, int]]:
    """Return the id of the existing stream, and the first offset of each of its partitions."""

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
    bar: Progress,
) -> LastMoment | None:
    """Return the moment to restore; None if the archive has none. Raises BadBackup, InvalidChoice."""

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
    """Raise InvalidChoice if older backups have records of another stream of that name."""
    older = _of_older_streams(location, backup, name, state.machine.streams[name].id)
    choices = [backup, *(each for each in older if _count_in(each, name))]
    _refuse_several(name, [(each.timestamp, _count_in(each, name)) for each in choices])


def _refuse_several(name: str, choices: Sequence[tuple[int, int]]) -> None:
    """Raise InvalidChoice if there is a choice of streams, each with its time and records."""
    if len(choices) > 1:
        # Scripts parse these lines, so "records" has no singular here.
        lines = "".join(f"  --until {time_text(ms)}  {count} records\n" for ms, count in choices)
        raise InvalidChoice(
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
