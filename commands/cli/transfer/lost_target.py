"""The appends of `cute import --lost` to a compacted stream, which other programs may be writing.

Each append has a condition, so it replaces no value that the import has not seen. `NewerKeys`
recognizes the records of an earlier import, so these appends need no idempotency keys for that.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import ConditionFailed
from cute_logger.client.models.conditions import Unchanged
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.record import Record
from cute_logger.common.partitions import public_name, stored_name
from cute_logger.replication.state.settings import has_free_keys

from ...admin.selection import required_topics
from ..reading.gaps import pages_skipping_gaps
from ..shared.output import Counter
from .skipped_keys import SkippedKeys
from .targets import Target

_CONDITIONS_MAX = 100
"""Number of keys that the nodes check for one append."""
_LOOK_UPS_MAX = 20_000
"""Number of keys that they look up for it in all other partitions together."""


class OtherWriters:
    """The keys that others write during the import, in a temporary database on disk."""

    def __init__(self, client: AsyncClient, partitions: Sequence[StreamInfo]) -> None:
        self.outdated_count = 0
        """Count of lost records that were left out for such keys."""
        self._client = client
        self._topic = partitions[0].name
        self._ids = {each.name: each.id for each in partitions}
        self._seen = {each.name: each.high_watermark for each in partitions}
        """The offset below which each partition's records are known, by its stored name."""
        self._busy: set[str] = set()
        """The partitions that others have written, and whose appends have conditions on keys."""
        self._has_others = False
        self._has_free_keys = has_free_keys(partitions[0].config)
        self._keys_max = min(_CONDITIONS_MAX, _LOOK_UPS_MAX // len(partitions))
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE written (scope TEXT, key BLOB, UNIQUE (scope, key))")

    async def append(self, name: str, records: Sequence[Record]) -> tuple[int, int]:
        """Append the first records, except those whose keys others have written.

        Return the number of these records, and of those among them that were left out.

        The condition is the partition's next offset until another writer appears. From then on it
        covers only the records' keys, so that each refusal rules out one of them.
        """
        await self._read_topic()  # `if_offset` covers one partition
        while True:
            if name in self._busy:
                records = records[: self._keys_max]
            wanted = [each for each in records if not self._is_written(name, each.key)]
            try:
                if wanted:
                    await self._produce(name, wanted)
            except ConditionFailed as failed:
                if name in self._busy and self._is_seen(failed):
                    self._busy.remove(name)  # the partition's end precedes that record
                    continue
                seen = sum(self._seen.values())
                end = await self._client.read_page(
                    public_name(name),
                    -1,
                    limit=1,
                    stream_id=self._ids[name],
                    consistency="linearizable",
                )
                await self._read_until(name, end.high_watermark)
                await self._read_topic()  # a key's condition covers all partitions
                if sum(self._seen.values()) <= seen:
                    raise
            else:
                self.outdated_count += len(records) - len(wanted)
                return len(records), len(records) - len(wanted)

    def _is_seen(self, failed: ConditionFailed) -> bool:
        """Return whether the conflict is with a known record, which this import has appended."""
        partition, offset = failed.facts.get("stream"), failed.facts.get("actual")
        if not (isinstance(partition, str) and isinstance(offset, int)):
            return False
        return 0 <= offset < self._seen.get(stored_name(partition), 0)

    async def _read_topic(self) -> None:
        """Note the keys of the unseen records in all partitions of a topic."""
        if len(self._ids) > 1:
            for info in (await required_topics(self._client, self._topic))[self._topic]:
                await self._read_until(stored_name(info.name), info.high_watermark)

    async def _produce(self, name: str, records: Sequence[Record]) -> None:
        seen, is_busy = self._seen[name], name in self._busy
        keys = dict.fromkeys(each.key for each in records if is_busy)
        receipt = await self._client.produce(
            public_name(name),
            records,
            if_offset=None if is_busy else seen,
            only_if=[Unchanged(key, seen - 1) for key in keys if key is not None] or None,
            stream_id=self._ids[name],
        )
        await self._read_until(name, receipt.first_offset)
        self._seen[name] = receipt.last_offset + 1

    async def _read_until(self, name: str, end: int) -> None:
        """Note the keys of a partition's unseen records below `end`."""
        start = self._seen.get(name, 0)
        if start >= end:
            return
        pages = pages_skipping_gaps(self._client.read_pages, public_name(name), start, end)
        async for page in pages:
            keys = ((self._scope_of(name), each.key) for each in page.records)
            self._database.executemany("INSERT OR IGNORE INTO written VALUES (?, ?)", keys)
        self._seen[name] = end
        self._busy.add(name)
        self._has_others = True

    def _is_written(self, name: str, key: bytes | None) -> bool:
        query = "SELECT 1 FROM written WHERE scope = ? AND key = ?"
        values = self._scope_of(name), key
        return bool(self._has_others and self._database.execute(query, values).fetchone())

    def _scope_of(self, name: str) -> str:
        """Return the topic or partition within which a partition's keys are the same keys."""
        return name if self._has_free_keys else self._topic

    def close(self) -> None:
        self._database.close()


class LostTarget(Target):
    """A partition of the compacted stream that lost the records."""

    def __init__(
        self, client: AsyncClient, others: OtherWriters, stream: str, count_more: Counter
    ) -> None:
        super().__init__(client, stream, count_more, is_again=None, skipped=SkippedKeys(client))
        self._others = others

    async def begin_source(self, number: int, said: bytes, found: StreamInfo) -> None:
        """Accept any order of the input's partitions."""

    def count_cut(self, remembered: int) -> None:
        """Accept any number of batches."""

    async def _append(self, batch: list[Record], keys: list[str], may_wait: bool) -> int:
        with self._part_size.measuring():
            done, left_out = await self._others.append(self._stream, batch)
        self._has_appended = True
        self.count -= left_out
        return done
