"""`cute import` of history: a location, one stream's folder in it, or a single Parquet file."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import click
import msgspec

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import Forbidden, UnknownStream
from cute_logger.client.internal import require_latest_state
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.record import Record
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.partitions import partition_name, public_name, topic_of
from cute_logger.storage.spooled_merge import SpooledMerge

from ...admin.state_streams import is_compacted
from ...backup.location import parse_location
from ...history.catalog import COMMITS, Catalog, Commit, HistoryError, MissingFile, catalogs_in
from ...platforms.paths import with_slashes
from ..history import require_extra
from ..shared.storage_errors import report_errors
from .importing import ImportRun
from .placement import describe_partitions

if TYPE_CHECKING:
    from ...history.selection import Selection, Wanted
    from .newer_keys import NewerKeys

_STREAM_FOLDER = re.compile(r"(?:(.*)/)?stream=([^/]+)/*")
_FILE_NAME = re.compile(r"([0-9]+)-[0-9]+-[0-9]{20}\.")

_Batch: TypeAlias = tuple[str | None, list[Record]]
"""Records with the name of their partition, if that is known."""

_Chains: TypeAlias = Mapping[Catalog, Sequence[Commit]]


class LostOptions(NamedTuple):
    """The options of an import with --lost."""

    keeps_newer: bool
    """True if lost records replace no newer ones in the compacted stream that lost them."""
    is_again: bool
    ends: Sequence[tuple[str | None, int]]
    """The offsets of --restored-end, each with its partition if it names one."""


class _Input(NamedTuple):
    batches: AsyncIterator[_Batch]
    needs_merge: bool
    """Whether the batches may be of several partitions."""


def is_history_location(file: str) -> bool:
    return "://" in file or file.endswith(".parquet") or os.path.isdir(file)


async def import_history(
    importing: ImportRun,
    url: str,
    stream: str,
    times: range,
    offset: int,
    generations: Collection[int],
    *,
    client: AsyncClient,
    skip_gaps: bool,
    lost: LostOptions | None,
) -> None:
    """Append the records at `url` from `offset` on that have a timestamp in `times`.

    Partitions are merged in commit order. `stream` is the source, unless `url` names one. With
    `lost`, only the records that a restore lost are appended.
    """
    require_extra()
    from ...history.selection import Wanted

    with report_errors(), ExitStack() as stack:
        wanted = Wanted(times, offset, generations, lost is not None, skip_gaps)
        if await asyncio.to_thread(os.path.isfile, url):
            batches, needs_merge = await _read_file(url, wanted)
        else:
            chains = await asyncio.to_thread(_read_chains, url, stream, wanted)
            if lost is not None:
                await _require_compared(client, stream, chains, wanted)
            chosen = await asyncio.to_thread(_select, chains, wanted)
            newer = None
            if lost is not None:
                newer = await _keep_newer(stack, importing, client, stream, chains, wanted, lost)
            is_again = lost is not None and lost.is_again
            batches = _read_chosen(importing, chosen, wanted, newer, is_again=is_again)
            if lost is not None and _source_of(chains) == topic_of(stream):
                importing.placement.returns_lost = True
            elif _by_partition(chains).keys() == {0}:  # a plain stream names no partition
                batches = ((None, records) async for _, records in batches)
            needs_merge = len({each.catalog.name for each in chosen}) > 1
        if needs_merge:
            await _import_merged(importing, batches, wanted)
        else:
            async for source, records in batches:
                for record, encoded in _encode_wanted(records, wanted):
                    await importing.add_record(record, encoded, source, len(encoded))
        await importing.send(is_last=True)


def _encode_wanted(records: Iterable[Record], wanted: Wanted) -> Iterator[tuple[Record, bytes]]:
    """Yield the wanted records, each with the bytes that identify it."""
    from ...history.source import content_of

    for record in records:
        if wanted.includes(record):
            yield record, msgspec.msgpack.encode(content_of(record))


async def _import_merged(
    importing: ImportRun, batches: AsyncIterator[_Batch], wanted: Wanted
) -> None:
    """Import by Raft index. History has no order within an entry, so timestamps decide there."""
    with SpooledMerge[str]() as merge:
        async for source, records in batches:
            assert source is not None
            for record, encoded in _encode_wanted(records, wanted):
                merge.add(source, (record.index or 0, record.timestamp), encoded)
        for source, encoded in merge.first_items():
            await importing.announce(source, encoded)
        for source, (index, _), encoded in merge.items():
            offset, timestamp, key, value, *pairs = msgspec.msgpack.decode(encoded)
            headers = [(name, text) for name, text in pairs]
            record = Record(value, key, None, timestamp, offset, headers, index=index or None)
            await importing.add_record(record, encoded, source, len(encoded))


async def _read_file(path: str, wanted: Wanted) -> _Input:
    """Open one of history's files, or a query's result, which can have several partitions."""
    from ...history.parquet import read_single_file

    if wanted.generations or wanted.is_lost_only:
        option = "--generation" if wanted.generations else "--lost"
        raise click.UsageError(f"{option} applies to a location, not to a single file")

    def read() -> Iterator[tuple[int | None, list[Record]]]:
        with open(path, "rb") as file:
            yield from read_single_file(file)

    rest = read()
    first = await asyncio.to_thread(next, rest, None)
    has_partitions = first is not None and first[0] is not None
    source = await asyncio.to_thread(_partition_of_file, Path(path))

    async def batches() -> AsyncIterator[_Batch]:
        batch = first
        while batch:
            number, records = batch
            yield partition_name("", number or 0) if has_partitions else source, records
            batch = await asyncio.to_thread(next, rest, None)

    return _Input(batches(), needs_merge=has_partitions)


def _partition_of_file(path: Path) -> str | None:
    """Return the partition in the name of one of history's files, unless it is a plain stream's."""
    if not (named := _FILE_NAME.match(path.name)):
        return None
    others = path.absolute().parent.parent.glob("date=*/[1-9]*.parquet")
    return partition_name("", int(named[1])) if int(named[1]) or any(others) else None


def _read_chains(url: str, stream: str, wanted: Wanted) -> _Chains:
    """Read the commits of a stream's partitions."""
    from ...history.selection import read_chains

    if named := _STREAM_FOLDER.fullmatch(with_slashes(url)):
        url, stream = named[1] or ".", named[2]
    location = parse_location(url)
    catalogs = [*catalogs_in(location, COMMITS, stream)]
    if not any(each.head() for each in catalogs):
        raise HistoryError(
            f"{location.url} has no history of {stream}: expected LOCATION/stream=NAME,"
            " with --from and --to for a part of it"
        )
    if wanted.start and len(catalogs) > 1:
        raise HistoryError(f"{stream} has several partitions: give --from a time, or name one file")
    return read_chains(catalogs, wanted, _warn)


def _select(chains: _Chains, wanted: Wanted) -> list[Selection]:
    """Select a stream's files, and check that none is missing."""
    from ...history.selection import select_files

    try:
        chosen = select_files(chains, wanted, _warn)
    except MissingFile as error:
        raise HistoryError(f"{error}: use --from, or --skip-gaps for the rest") from error
    if wanted.generations and not chosen:
        numbers = " or ".join(map(str, wanted.generations))
        raise HistoryError(
            f"{_source_of(chains)} has no files of generation {numbers} in that range"
        )
    return chosen


def _source_of(chains: _Chains) -> str:
    return next(iter(chains)).stream


def _by_partition(chains: _Chains) -> dict[int, Sequence[Commit]]:
    return {catalog.partition: commits for catalog, commits in chains.items()}


async def _require_compared(
    client: AsyncClient, stream: str, chains: _Chains, wanted: Wanted
) -> None:
    """Raise HistoryError if a partition may have lost more, or less, than history shows."""
    from ...history.lost_partitions import check_loss_is_recent, find_omission, heads_to_check

    source = _source_of(chains)
    is_target = source == topic_of(stream)
    heads = heads_to_check(_by_partition(chains), wanted.generations, is_target=is_target)
    if not heads:
        return
    await require_latest_state(client)
    try:
        partitions = []
        with suppress(UnknownStream):
            partitions = await describe_partitions(client, source)
        omission = await find_omission(client, source, partitions, heads)
    except Forbidden:
        omission = f"only a token that can read {source} can tell whether history shows all losses"
    if omission:
        if not wanted.skips_missing:
            raise HistoryError(f"{omission}. --skip-gaps imports only the known losses")
        _warn(omission)
    elif is_target and not wanted.generations:
        check_loss_is_recent(source, partitions, _by_partition(chains))


async def _keep_newer(
    stack: ExitStack,
    importing: ImportRun,
    client: AsyncClient,
    stream: str,
    chains: _Chains,
    wanted: Wanted,
    options: LostOptions,
) -> NewerKeys | None:
    """Protect the keys that were written since the restore, and those that will be.

    Return None unless `stream` is the compacted one that lost the records.
    """
    from .lost_target import LostTarget, OtherWriters
    from .newer_keys import NewerKeys

    partitions = []
    if options.keeps_newer and _source_of(chains) == topic_of(stream):
        await require_latest_state(client)
        partitions = await describe_partitions(client, topic_of(stream))
    if not (partitions and is_compacted(partitions[0])):
        if options.ends:
            raise click.UsageError(
                "--restored-end applies only to the compacted stream that lost the records, and"
                " not with --ignore-order"
            )
        return None
    ends = _ends_by_number(options.ends, partitions)
    newer = stack.enter_context(closing(NewerKeys(partitions, _by_partition(chains), ends)))
    lost, ever_lost = await asyncio.to_thread(_select_all_lost, chains, wanted)
    await newer.load(client, next(iter(chains)).location, lost, ever_lost)
    others = stack.enter_context(closing(OtherWriters(client, partitions)))
    importing.create_target = partial(LostTarget, client, others)

    @stack.callback
    def count_outdated() -> None:
        importing.outdated_count += others.outdated_count

    return newer


def _ends_by_number(
    given: Sequence[tuple[str | None, int]], partitions: Sequence[StreamInfo]
) -> dict[int, int]:
    """Return the offsets of --restored-end by partition. Raises click.UsageError."""
    names = [public_name(each.name) for each in partitions]
    ends: dict[int, int] = {}
    for name, offset in given:
        if name is None and offset and len(names) > 1:
            raise click.UsageError(
                f"--restored-end: an offset belongs to one partition, as in {names[0]}={offset}"
            )
        if name is not None and name not in names:
            raise click.UsageError(
                f"--restored-end: expected a partition such as {names[-1]}, got {name}"
            )
        for number in range(len(names)) if name is None else [names.index(name)]:
            if offset > (end := partitions[number].high_watermark):
                raise click.UsageError(
                    f"--restored-end: expected at most {end}, where {names[number]} ends, got"
                    f" {offset}"
                )
            ends[number] = offset
    return ends


def _select_all_lost(chains: _Chains, wanted: Wanted) -> tuple[list[Selection], list[Selection]]:
    """Select the lost records of the chosen generations, and those of all.

    Both have all times, since an earlier import may have had another range.
    """
    from ...history.selection import select_files

    chosen = replace(wanted, times=ALL_TIMES, start=0, skips_missing=True)
    newest = max(commits[-1].generation for commits in chains.values() if commits)
    every = replace(chosen, generations=range(1, newest + 1))
    return (
        select_files(chains, chosen, lambda _: None),
        select_files(chains, every, lambda _: None),
    )


async def _read_chosen(
    importing: ImportRun,
    chosen: Sequence[Selection],
    wanted: Wanted,
    newer: NewerKeys | None,
    *,
    is_again: bool,
) -> AsyncIterator[_Batch]:
    """Yield the records, and count those that `newer` rules out instead."""
    from .newer_keys import read_selections

    appended = ("missing", "removed") if is_again else ("missing",)
    async for selection, records in read_selections(chosen):
        if newer is not None:
            records = [*filter(wanted.includes, records)]
            states = [newer.judge(selection, each) for each in records]
            trimmed = 0 if is_again else states.count("removed")
            importing.present_count += states.count("present") + trimmed
            importing.trimmed_count += trimmed
            importing.outdated_count += states.count("outdated")
            records = [r for r, state in zip(records, states, strict=True) if state in appended]
        yield selection.catalog.name, records


def _warn(message: str) -> None:
    click.echo(f"cute: {message}", err=True)
