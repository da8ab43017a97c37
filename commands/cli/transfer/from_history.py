"""`cute import` of history: a location, one stream's folder in it, or a single Parquet file."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import click
import msgspec

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.internal import require_latest_state
from cute_logger.client.partitions import topic_name
from cute_logger.client.record import Record
from cute_logger.common.moments import ALL_TIMES
from cute_logger.storage.spooled_merge import SpooledMerge

from ...admin.state_streams import is_compacted
from ...backup.location import parse_location
from ...history.catalog import COMMITS, Catalog, HistoryError, MissingFile, catalogs_in
from ...platforms.paths import with_slashes
from ..history import require_extra
from ..shared.storage_errors import report_errors
from .importing import ImportRun, describe_partitions

if TYPE_CHECKING:
    from ...history.selection import Selection, Wanted
    from .newer_keys import NewerKeys

_STREAM_FOLDER = re.compile(r"(?:(.*)/)?stream=([^/]+)/*")

_Batch: TypeAlias = tuple[str | None, list[Record]]
"""Records with the name of their partition, if that is known."""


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
    is_lost_only: bool,
    checks_order: bool,
) -> None:
    """Append the records at `url` from `offset` on that have a timestamp in `times`.

    Partitions are merged in commit order. `stream` is the source, unless `url` names one. With
    `checks_order`, lost records replace no newer ones in the compacted stream that lost them.
    """
    require_extra()
    from ...history.selection import Wanted
    from .newer_keys import NewerKeys

    with report_errors(), ExitStack() as stack:
        wanted = Wanted(times, offset, generations, is_lost_only, skip_gaps)
        if await asyncio.to_thread(os.path.isfile, url):
            batches, needs_merge = await _read_file(url, wanted)
        else:
            catalogs, chosen = await asyncio.to_thread(_select, url, stream, wanted)
            newer = None
            if is_lost_only and checks_order and catalogs[0].stream == topic_name(stream):
                await require_latest_state(client)
                partitions = await describe_partitions(client, stream)
                if is_compacted(partitions[0]):
                    newer = stack.enter_context(closing(NewerKeys()))
                    lost, ever_lost = await asyncio.to_thread(_select_all_lost, catalogs, wanted)
                    await newer.load(client, partitions, catalogs[0].location, lost, ever_lost)
            batches = _read_chosen(importing, chosen, wanted, newer)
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
    named = re.match(r"([0-9]+)-[0-9]+-[0-9]{20}\.", os.path.basename(path))
    source = f"@{named[1]}" if named else None

    async def batches() -> AsyncIterator[_Batch]:
        batch = first
        while batch:
            number, records = batch
            yield f"@{number}" if has_partitions else source, records
            batch = await asyncio.to_thread(next, rest, None)

    return _Input(batches(), needs_merge=has_partitions)


def _select(url: str, stream: str, wanted: Wanted) -> tuple[list[Catalog], list[Selection]]:
    """Select a stream's files, and check that none is missing."""
    from ...history.selection import select_files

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
    try:
        chosen = select_files(catalogs, wanted, _warn)
    except MissingFile as error:
        raise HistoryError(f"{error}: use --from, or --skip-gaps for the rest") from error
    if wanted.generations and not chosen:
        numbers = " or ".join(map(str, wanted.generations))
        raise HistoryError(f"{stream} has no files of generation {numbers} in that range")
    return catalogs, chosen


def _select_all_lost(
    catalogs: Sequence[Catalog], wanted: Wanted
) -> tuple[list[Selection], list[Selection]]:
    """Select the lost records of the chosen generations, and those of all.

    Both have all times, since an earlier import may have had another range.
    """
    from ...history.selection import select_files

    chosen = replace(wanted, times=ALL_TIMES, start=0, skips_missing=True)
    newest = max(head.generation for each in catalogs if (head := each.head()))
    every = replace(chosen, generations=range(1, newest + 1))
    return (
        select_files(catalogs, chosen, lambda _: None),
        select_files(catalogs, every, lambda _: None),
    )


async def _read_chosen(
    importing: ImportRun, chosen: Sequence[Selection], wanted: Wanted, newer: NewerKeys | None
) -> AsyncIterator[_Batch]:
    """Yield the records, and count those that `newer` rules out instead."""
    from .newer_keys import read_selections

    async for selection, records in read_selections(chosen):
        if newer is not None:
            records = [*filter(wanted.includes, records)]
            states = [newer.judge(selection, each) for each in records]
            importing.present_count += states.count("present")
            importing.outdated_count += states.count("outdated")
            records = [r for r, state in zip(records, states, strict=True) if state == "missing"]
        yield selection.catalog.name, records


def _warn(message: str) -> None:
    click.echo(f"cute: {message}", err=True)
