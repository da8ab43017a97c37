"""A location with one commit for each hour, written without the hours of copying."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from unittest import mock

from cute_logger import Record
from cute_logger.commands.history.catalog import FORMAT, Catalog, Commit
from cute_logger.commands.history.parquet import Writer
from cute_logger.commands.history.source import last_record

HOUR_MS = 3_600_000


def write_hourly(
    catalog: Catalog,
    hours: Iterable[Sequence[Record]],
    stream_id: str | None,
    *,
    is_old: bool = False,
) -> None:
    """Add a commit for each list of records; with `is_old`, as release 0.6.0 writes them."""
    head = catalog.head()
    with mock.patch("os.fsync"):
        for records in hours:
            number, last = head.number + 1 if head else 1, records[-1]
            with Writer(catalog, 1) as writer:
                writer.add(records)
                files, contents = writer.finish()
                facts = records[0].offset, last.offset + 1, last_record(last), last.timestamp, files
                commit = Commit(FORMAT, number, f"{number:016x}", 1, stream_id, *facts)
                head = commit if is_old else catalog.with_summaries(commit, head)
                catalog.append(head, contents)
