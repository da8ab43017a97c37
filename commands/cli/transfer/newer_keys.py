"""The keys that a compacted stream has got since a restore, which `cute import --lost` keeps.

A key's newest record there is one of three things: a copy of a lost record, as an earlier import
appends; an older record from the backup, which compaction kept out of history; or a newer write.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Literal

import msgspec
import xxhash

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.models.streams import StreamInfo
from cute_logger.client.partitions import first_partition
from cute_logger.client.record import Record
from cute_logger.replication.model.partitions import split_partition

from ...backup.location import BackupLocation
from ...history.catalog import Catalog
from ...history.selection import Selection, select_since_restore
from ...history.source import content_of
from ..reading.gaps import pages_skipping_gaps

_SCHEMA = """
    CREATE TABLE newest (
        key BLOB, partition INT, offset INT, timestamp INT, digest BLOB, is_retained INT,
        precedes_lost INT DEFAULT 0, reuses_offset INT DEFAULT 0,
        copy_of_partition INT, copy_of_generation INT, copy_of_offset INT,
        UNIQUE (key, partition), UNIQUE (partition, offset)
    )
"""


class NewerKeys:
    """Each key's newest record since the restore, in a temporary database on disk."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute(_SCHEMA)

    async def load(
        self,
        client: AsyncClient,
        partitions: Sequence[StreamInfo],
        location: BackupLocation,
        lost: Sequence[Selection],
        ever_lost: Sequence[Selection],
    ) -> None:
        """Read the stream's partitions, and compare them with all `lost` records.

        `ever_lost` also has those of other restores, whose imports are no newer writes.
        """
        for info in partitions:
            catalog = Catalog(location, *split_partition(info.name))
            # History keeps the tombstones and the trimmed records that the nodes have removed.
            start, copied = await asyncio.to_thread(select_since_restore, catalog, info.id, lost)
            async for _, records in read_selections(copied):
                self._add(catalog.partition, records, info.log_start_offset)
            start = min(max(start, info.log_start_offset), info.high_watermark)
            async for page in pages_skipping_gaps(
                client.read_pages, first_partition(info.name), start, consistency="linearizable"
            ):
                self._add(catalog.partition, page.records, info.log_start_offset)
        if self._database.total_changes:
            async for selection, records in read_selections(lost):
                self._compare_places(selection.catalog.partition, records)
            async for selection, records in read_selections(ever_lost):
                self._find_copies(selection, records)

    def _add(self, partition: int, records: Sequence[Record], log_start: int) -> None:
        self._database.executemany(
            "REPLACE INTO newest (key, partition, offset, timestamp, digest, is_retained)"
            " VALUES (?, ?, ?, ?, ?, ?)",
            (
                (r.key, partition, r.offset, r.timestamp, _digest(r), r.offset >= log_start)
                for r in records
            ),
        )

    def _find_copies(self, selection: Selection, lost: Sequence[Record]) -> None:
        """Mark the rows that equal a lost record, preferably one of their own partition."""
        partition, generation = selection.catalog.partition, selection.commit.generation
        self._database.executemany(
            "UPDATE newest SET copy_of_partition = ?, copy_of_generation = ?, copy_of_offset = ?"
            " WHERE key = ? AND digest = ?"
            " AND (partition = ? OR copy_of_partition IS NOT partition)",
            ((partition, generation, r.offset, r.key, _digest(r), partition) for r in lost),
        )

    def _compare_places(self, partition: int, lost: Sequence[Record]) -> None:
        self._database.executemany(
            "UPDATE newest SET precedes_lost = 1"
            " WHERE key = ? AND partition = ? AND offset < ? AND timestamp <= ?",
            ((r.key, partition, r.offset, r.timestamp) for r in lost),
        )
        self._database.executemany(
            "UPDATE newest SET reuses_offset = 1 WHERE partition = ? AND offset = ?",
            ((partition, r.offset) for r in lost),
        )

    def judge(
        self, selection: Selection, record: Record
    ) -> Literal["missing", "present", "outdated"]:
        """Return the state of a lost record.

        It is present if it, or a later lost record of its key, is back in the stream. It is
        outdated if its key has a newer write.
        """
        is_outdated, is_present = self._database.execute(
            "SELECT max(copy_of_offset IS NULL AND (reuses_offset OR NOT precedes_lost)),"
            " max(is_retained AND copy_of_partition = ?"
            " AND (copy_of_generation, copy_of_offset) >= (?, ?))"
            " FROM newest WHERE key = ?",
            (selection.catalog.partition, selection.commit.generation, record.offset, record.key),
        ).fetchone()
        return "outdated" if is_outdated else "present" if is_present else "missing"

    def close(self) -> None:
        self._database.close()


async def read_selections(
    selections: Sequence[Selection],
) -> AsyncIterator[tuple[Selection, list[Record]]]:
    """Yield the selected records in batches, which are read in a thread."""
    batches: Iterator[tuple[Selection, list[Record]]] = (
        (each, records) for each in selections for records in each.records()
    )
    while batch := await asyncio.to_thread(next, batches, None):
        yield batch


def _digest(record: Record) -> bytes:
    """Return a digest of all but the offset, which an import changes."""
    return xxhash.xxh3_128_digest(msgspec.msgpack.encode(content_of(record)[1:]))
