"""The keys that a compacted stream has got since a restore, which `cute import --lost` keeps.

A key's newest record there is one of three things: a record from the backup, which lies below the
restore's end; a copy of a lost record, as an earlier import appends; or a newer write.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias

import msgspec
import xxhash

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.record import Record
from cute_logger.common.partitions import public_name
from cute_logger.common.units import quote_short
from cute_logger.replication.state.settings import has_free_keys

from ...backup.location import BackupLocation
from ...history.catalog import Catalog, Commit, HistoryError
from ...history.restore_ends import RECOVERIES, RestoreEnd, RestoreEnds
from ...history.selection import Selection, select_current
from ...history.source import content_of
from ..reading.gaps import pages_skipping_gaps

_SCHEMA = """
    CREATE TABLE newest (
        key BLOB, partition INT, offset INT, digest BLOB, is_removed INT,
        copy_of_partition INT, copy_of_generation INT, copy_of_offset INT,
        UNIQUE (key, partition), UNIQUE (partition, offset)
    )
"""

State: TypeAlias = Literal["missing", "restored", "present", "removed", "outdated"]
"""The state of a lost record.

It is restored if the backup has it or a later record of its key, and present if an import has
appended one of those. It is removed if a trim has removed that again, and outdated if its key has a
newer write.
"""


class _Row(NamedTuple):
    partition: int
    offset: int
    is_removed: bool
    copy_of_partition: int | None
    copy_of_generation: int
    copy_of_offset: int


class NewerKeys:
    """Each key's newest record since the restore, in a temporary database on disk."""

    def __init__(
        self,
        partitions: Sequence[StreamInfo],
        chains: Mapping[int, Sequence[Commit]],
        given_ends: Mapping[int, int],
    ) -> None:
        """`chains` has the commits of each partition that history has, by number."""
        self._partitions = partitions
        self._chains = [chains.get(number, ()) for number in range(len(partitions))]
        self._has_free_keys = has_free_keys(partitions[0].config)
        self._ends = RestoreEnds(partitions, self._chains, given_ends)
        self._database = sqlite3.connect("")
        self._database.execute(_SCHEMA)

    async def load(
        self,
        client: AsyncClient,
        location: BackupLocation,
        lost: Sequence[Selection],
        ever_lost: Sequence[Selection],
    ) -> None:
        """Read the partitions up to their described ends, and compare them with the `lost` records.

        `ever_lost` also has those of other restores, whose imports are no newer writes. Raises
        HistoryError if a lost record's state depends on an end that is not known.
        """
        await self._ends.load(client)
        ends = [*map(self._ends.of, lost)]
        for number, info in enumerate(self._partitions):
            starts = [end.doubts[number].start for end in ends]
            starts += [each.offsets.start for each in lost if each.catalog.partition == number]
            catalog = Catalog(location, self._partitions[0].name, number)
            await self._read(client, catalog, info, min(starts, default=info.high_watermark))
        if not self._database.total_changes:
            return
        async for selection, records in read_selections(ever_lost):
            self._find_copies(selection, records)
        doubtful = [each for each in lost if any(self._ends.of(each).doubts.values())]
        async for selection, records in read_selections(doubtful):
            self._find_reused_offset(selection, records)
        async for selection, records in read_selections(doubtful):
            for record in records:
                self.judge(selection, record)

    async def _read(
        self, client: AsyncClient, catalog: Catalog, info: StreamInfo, start: int
    ) -> None:
        # History keeps the tombstones and the trimmed records that the nodes have removed.
        chain = self._chains[catalog.partition]
        if chain:
            copied = await asyncio.to_thread(select_current, catalog, chain[-1], start)
            async for _, records in read_selections(copied):
                self._add(catalog.partition, records, info)
        start = max(start, info.log_start_offset)
        if start < info.high_watermark:
            name, stop = public_name(info.name), info.high_watermark
            async for page in pages_skipping_gaps(client.read_pages, name, start, stop):
                self._add(catalog.partition, page.records, info)

    def _add(self, partition: int, records: Sequence[Record], info: StreamInfo) -> None:
        def is_removed(record: Record) -> bool:
            return record.offset < info.log_start_offset and record.value is not None

        self._database.executemany(
            "REPLACE INTO newest (key, partition, offset, digest, is_removed)"
            " VALUES (?, ?, ?, ?, ?)",
            (
                (each.key, partition, each.offset, _digest(each), is_removed(each))
                for each in records
                if each.offset < info.high_watermark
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

    def _find_reused_offset(self, selection: Selection, lost: Sequence[Record]) -> None:
        partition, end = selection.catalog.partition, self._ends.of(selection)
        (offset,) = self._database.execute(
            "SELECT min(offset) FROM newest WHERE partition = ? AND copy_of_offset IS NULL"
            " AND offset IN (SELECT value FROM json_each(?))",
            (partition, json.dumps([each.offset for each in lost])),
        ).fetchone()
        if offset is not None and end.basis == "records":
            end.note_reuse(partition, offset)

    def judge(self, selection: Selection, record: Record) -> State:
        """Return the state of a lost record. Raises HistoryError, unless `load` has had it."""
        partition, end = selection.catalog.partition, self._ends.of(selection)
        place = selection.commit.generation, record.offset
        rows = self._database.execute(
            "SELECT partition, offset, is_removed,"
            " copy_of_partition, copy_of_generation, copy_of_offset FROM newest WHERE key = ?",
            (record.key,),
        )
        state: State = "missing"
        doubtful = None
        for row in map(_Row._make, rows):
            if self._has_free_keys and row.partition != partition % len(self._partitions):
                continue
            doubt = end.doubts[row.partition]
            if row.offset < doubt.start:
                if end.is_same_log and row.partition == partition and row.offset >= record.offset:
                    state = "restored"
            elif row.copy_of_partition is None:
                if row.offset >= doubt.stop:
                    return "outdated"
                doubtful = row
            elif (
                row.copy_of_partition == partition
                and (row.copy_of_generation, row.copy_of_offset) >= place
            ):
                state = "removed" if row.is_removed else "present"
        if doubtful is not None:
            raise self._unknown_end(end, doubtful, record)
        return state

    def _unknown_end(self, end: RestoreEnd, row: _Row, record: Record) -> HistoryError:
        name, argument = self._partitions[0].name, "OFFSET"
        if len(self._partitions) > 1:
            name = public_name(self._partitions[row.partition].name)
            argument = f"{name}=OFFSET"
        key, doubt = (
            quote_short((record.key or b"").decode(errors="replace")),
            end.doubts[row.partition],
        )
        advice = "Give"
        if end.basis == "forbidden":
            advice = f"Use a token with the role admin, which can read {RECOVERIES}, or give"
        return HistoryError(
            f"cannot tell whether the key {key} at offset {row.offset} of {name} was restored or"
            f" written since: the restore ended between the offsets {doubt.start} and {doubt.stop}."
            f" {advice} the first offset that was not restored, with --restored-end {argument};"
            " for a stream that was created again, it is 0"
        )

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
