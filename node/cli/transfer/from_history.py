"""`cute import` of history: a location, one stream's folder in it, or a single Parquet file."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Collection, Iterator

import click
import msgspec

from cute_logger.client import Record

from ...backup.location import parse_location
from ...history.catalog import COMMITS, HistoryError, MissingFile, catalogs_in
from ..backup.options import report_errors
from ..history_command import require_extra
from .importing import ImportRun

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
) -> None:
    """Append the records at `url` from `offset` on that have a timestamp in `times`.

    Each partition keeps its order. `stream` is the source, unless `url` names one.
    """
    require_extra()
    from ...history.source import content_of

    with report_errors():
        found = _read_history(url, stream, times, offset, generations, skip_gaps)
        while some := await asyncio.to_thread(next, found, None):
            source, records = some
            for record in records:
                if record.timestamp in times and record.offset >= offset:
                    said = msgspec.msgpack.encode(content_of(record))
                    await importing.add_record(record, said, source, len(said))
        await importing.send()


def _read_history(
    url: str, stream: str, times: range, offset: int, generations: Collection[int], skip_gaps: bool
) -> Iterator[tuple[str | None, list[Record]]]:
    """Yield records with the name of their partition; check first that no file is missing."""
    from ...history.inventory import select_files
    from ...history.parquet import read_records

    if os.path.isfile(url):
        if generations:
            raise click.UsageError("--generation applies to a location, not to a single file")
        named = re.match(r"([0-9]+)-[0-9]+-[0-9]{20}\.", os.path.basename(url))
        with open(url, "rb") as file:
            for records in read_records([file]):
                yield named and f"@{named[1]}", records
        return
    if named := _STREAM_FOLDER.fullmatch(url):
        url, stream = named[1] or ".", named[2]
    location = parse_location(url)
    catalogs = [*catalogs_in(location, COMMITS, stream)]
    if not any(each.head() for each in catalogs):
        raise HistoryError(
            f"{location.url} has no history of {stream}: expected LOCATION/stream=NAME,"
            " with --from and --to for a part of it"
        )
    if offset and len(catalogs) > 1:
        raise HistoryError(f"{stream} has several partitions: give --from a time, or name one file")
    try:
        chosen = [
            select_files(each, times, offset, generations, skips_missing=skip_gaps, warn=_warn)
            for each in catalogs
        ]
    except MissingFile as error:
        raise HistoryError(f"{error}: use --from, or --skip-gaps for the rest") from error
    if generations and not any(chosen):
        numbers = " or ".join(map(str, generations))
        raise HistoryError(f"{stream} has no files of generation {numbers} in that range")
    for selection in (each for some in chosen for each in some):
        for records in selection.records():
            yield selection.catalog.name, records


def _warn(message: str) -> None:
    click.echo(f"cute: {message}", err=True)
