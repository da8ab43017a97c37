"""The keys whose last record an import has skipped, because an earlier import appended it.

If the stream has changed such a key since, the import has not set that key. In a stream that is not
compacted, this counts only if the whole input was skipped: an import of events that resumes beside
other writers of its keys has done its job.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING

import msgspec

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.record import Record
from cute_logger.common.partitions import public_name

from ..reading.gaps import page_reader

if TYPE_CHECKING:
    import sqlite3

_SCHEMA = """
    CREATE TABLE skipped (
        key BLOB PRIMARY KEY, partition TEXT, content BLOB, timestamp INT, offset INT,
        is_changed INT
    )
"""


class SkippedKeys:
    """The input's last record of each such key, in a temporary database on disk."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._database: sqlite3.Connection | None = None
        self._starts: dict[str, int] = {}
        """The lowest offset of a skipped record, by the stored name of its partition."""
        self._whole_topic: str | None = None
        self._is_table = False
        self._has_appended = False

    @property
    def _is_relevant(self) -> bool:
        return self._is_table or not self._has_appended

    def add(
        self, partition: str, records: Sequence[Record], first_offset: int, *, is_table: bool
    ) -> None:
        """Remember records that an earlier import has appended from `first_offset` on."""
        self._is_table = is_table
        if not self._is_relevant or all(each.key is None for each in records):
            return
        if self._database is None:
            import sqlite3  # every command would pay for it

            self._database = sqlite3.connect("")
            self._database.execute(_SCHEMA)
        self._starts[partition] = min(first_offset, self._starts.get(partition, first_offset))
        # A key without any record in the stream has changed, unless the input deletes it.
        self._database.executemany(
            "REPLACE INTO skipped VALUES (?, ?, ?, ?, ?, ?)",
            (
                (
                    each.key,
                    partition,
                    _content(each),
                    each.timestamp,
                    each.offset,
                    each.value is not None,
                )
                for each in records
                if each.key is not None
            ),
        )

    def compare_whole_topic(self, topic: str) -> None:
        """Look for the keys in all partitions, because their route has changed."""
        self._whole_topic = topic

    def discard(self, records: Sequence[Record]) -> None:
        """Forget the keys of records that this import has appended."""
        self._has_appended = True
        if self._database is not None and self._is_relevant:
            keys = ((each.key,) for each in records)
            self._database.executemany("DELETE FROM skipped WHERE key = ?", keys)

    async def count_changed(self) -> int:
        """Return the number of keys whose newest record differs from the input's last one."""
        if self._database is None or not self._is_relevant:
            return 0
        async for partition, records in self._later_records():
            self._database.executemany(
                "UPDATE skipped SET is_changed = content != ?"
                " WHERE key = ? AND partition = coalesce(?, partition)",
                ((_content(each), each.key, partition) for each in records),
            )
        (count,) = self._database.execute("SELECT total(is_changed) FROM skipped").fetchone()
        return int(count)

    async def _later_records(self) -> AsyncIterator[tuple[str | None, Sequence[Record]]]:
        """Yield the records from the skipped ones on, with their partition if only that counts."""
        is_topic = self._whole_topic is not None
        read = page_reader(self._client, is_topic=is_topic, skips_gaps=True)
        if self._whole_topic is not None:
            async for page in read(self._whole_topic, consistency="linearizable"):
                yield None, page.records
            return
        for partition, start in self._starts.items():
            async for page in read(public_name(partition), start, consistency="linearizable"):
                yield partition, page.records

    async def restore_changed(self) -> None:
        """Append the input's records for the keys that `count_changed` has counted."""
        if self._database is None or not self._is_relevant:
            return
        for partition in self._starts:
            changed = self._database.execute(
                "SELECT key, content, timestamp, offset FROM skipped"
                " WHERE is_changed AND partition = ? ORDER BY rowid",
                (partition,),
            )
            async with self._client.producer(public_name(partition)) as producer:
                for key, content, timestamp, offset in changed:
                    value, *pairs = msgspec.msgpack.decode(content)
                    headers = [(name, text) for name, text in pairs]
                    await producer.send_many([Record(value, key, None, timestamp, offset, headers)])

    def close(self) -> None:
        if self._database is not None:
            self._database.close()


def _content(record: Record) -> bytes:
    return msgspec.msgpack.encode((record.value, *record.header_list))
