"""`cute import` of history: a location, one stream's folder in it, or a single Parquet file."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

import click
import msgspec

from cute_logger.client import Record

from ...backup.location import parse_location
from ...history.catalog import COMMITS, HistoryError, MissingFile, catalogs_in
from ...platforms.paths import with_slashes
from ..backup.options import report_errors
from ..history_command import require_extra
from .importing import ImportRun

if TYPE_CHECKING:
    from ...history.selection import Wanted

_STREAM_FOLDER = re.compile(r"(?:(.*)/)?stream=([^/]+)/*")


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

    Each partition keeps its order. `stream` is the source, unless `url` names one.
    """
    require_extra()
    from ...history.selection import Wanted
    from ...history.source import content_of

    with report_errors():
        found = _read_history(
            url, stream, Wanted(times, offset, generations, is_lost_only, skip_gaps)
        )
        while batch := await asyncio.to_thread(next, found, None):
            source, records = batch
            for record in records:
                if record.timestamp in times and record.offset >= offset:
                    encoded = msgspec.msgpack.encode(content_of(record))
                    await importing.add_record(record, encoded, source, len(encoded))
        await importing.send()


def _read_history(
    url: str, stream: str, wanted: Wanted
) -> Iterator[tuple[str | None, list[Record]]]:
    """Yield records with the name of their partition; check first that no file is missing."""
    from ...history.parquet import read_single_file
    from ...history.selection import select_files

    if os.path.isfile(url):
        if wanted.generations or wanted.is_lost_only:
            option = "--generation" if wanted.generations else "--lost"
            raise click.UsageError(f"{option} applies to a location, not to a single file")
        named = re.match(r"([0-9]+)-[0-9]+-[0-9]{20}\.", os.path.basename(url))
        with open(url, "rb") as file:
            for partition, records in read_single_file(file):
                yield (named and f"@{named[1]}") if partition is None else f"@{partition}", records
        return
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
    for selection in chosen:
        for records in selection.records():
            yield selection.catalog.name, records


def _warn(message: str) -> None:
    click.echo(f"cute: {message}", err=True)
