"""`cute import` of history: a location, one stream's folder in it, or a single Parquet file."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import click
import msgspec

from cute_logger.client.record import Record
from cute_logger.storage.spooled_merge import SpooledMerge

from ...backup.location import parse_location
from ...history.catalog import COMMITS, HistoryError, MissingFile, catalogs_in
from ...platforms.paths import with_slashes
from ..history import require_extra
from ..shared.storage_errors import report_errors
from .importing import ImportRun

if TYPE_CHECKING:
    from ...history.selection import Wanted

_STREAM_FOLDER = re.compile(r"(?:(.*)/)?stream=([^/]+)/*")

_Batch: TypeAlias = tuple[str | None, list[Record]]
"""Records with the name of their partition, if that is known."""


class _Input(NamedTuple):
    batches: Iterator[_Batch]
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
    skip_gaps: bool,
    is_lost_only: bool,
) -> None:
    """Append the records at `url` from `offset` on that have a timestamp in `times`.

    Partitions are merged in commit order. `stream` is the source, unless `url` names one.
    """
    require_extra()
    from ...history.selection import Wanted

    with report_errors():
        wanted = Wanted(times, offset, generations, is_lost_only, skip_gaps)
        found = await asyncio.to_thread(_open, url, stream, wanted)
        if found.needs_merge:
            await _import_merged(importing, found.batches, wanted)
        else:
            while batch := await asyncio.to_thread(next, found.batches, None):
                source, records = batch
                for record, encoded in _encode_wanted(records, wanted):
                    await importing.add_record(record, encoded, source, len(encoded))
        await importing.send(is_last=True)


def _encode_wanted(records: Iterable[Record], wanted: Wanted) -> Iterator[tuple[Record, bytes]]:
    """Yield the wanted records, each with the bytes that identify it."""
    from ...history.source import content_of

    for record in records:
        if record.timestamp in wanted.times and record.offset >= wanted.start:
            yield record, msgspec.msgpack.encode(content_of(record))


async def _import_merged(importing: ImportRun, batches: Iterator[_Batch], wanted: Wanted) -> None:
    """Import by Raft index. History has no order within an entry, so timestamps decide there."""
    with SpooledMerge[str]() as merge:
        while batch := await asyncio.to_thread(next, batches, None):
            source, records = batch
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


def _open(url: str, stream: str, wanted: Wanted) -> _Input:
    return _read_file(url, wanted) if os.path.isfile(url) else _read_location(url, stream, wanted)


def _read_file(path: str, wanted: Wanted) -> _Input:
    """Open one of history's files, or a query's result, which can have several partitions."""
    from ...history.parquet import read_single_file

    if wanted.generations or wanted.is_lost_only:
        option = "--generation" if wanted.generations else "--lost"
        raise click.UsageError(f"{option} applies to a location, not to a single file")

    def read() -> Iterator[tuple[int | None, list[Record]]]:
        with open(path, "rb") as file:
            yield from read_single_file(file)

    rest = read()
    first = [*islice(rest, 1)]
    batches = chain(first, rest)
    if first and first[0][0] is not None:
        return _Input(((f"@{number}", records) for number, records in batches), needs_merge=True)
    named = re.match(r"([0-9]+)-[0-9]+-[0-9]{20}\.", os.path.basename(path))
    source = f"@{named[1]}" if named else None
    return _Input(((source, records) for _, records in batches), needs_merge=False)


def _read_location(url: str, stream: str, wanted: Wanted) -> _Input:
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
    batches = ((each.catalog.name, records) for each in chosen for records in each.records())
    return _Input(batches, needs_merge=len({each.catalog.name for each in chosen}) > 1)


def _warn(message: str) -> None:
    click.echo(f"cute: {message}", err=True)
