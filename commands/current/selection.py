"""The test of a current record against a command's filters and range.

Nodes cannot apply them: a record that they left out would not replace its key's older ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from cute_logger.client.api.record_filter import record_filter
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.internal import caller_of
from cute_logger.client.record import Record
from cute_logger.common.moments import ALL_TIMES
from cute_logger.common.partitions import public_name, topic_of

UNBOUNDED = range(-(2**63), 2**63)


class Selection:
    """The filters of one read, which can name each partition's secondary indexes."""

    def __init__(
        self,
        client: AsyncClient,
        streams: str,
        filters: Mapping[str, Any],
        *,
        times: range,
        offsets: range,
        indexes: range,
    ) -> None:
        """`filters` are options of `read_log`; `indexes` are Raft indexes."""
        self._client, self._streams, self._filters = client, streams, filters
        self._times, self._offsets, self._indexes = times, offsets, indexes
        self._tests: dict[str, Callable[[Record], bool] | None] = {}
        """The filters by partition."""

    async def check(self) -> None:
        """Raise InvalidRequest if a node would refuse the filters."""
        if self._filters:
            await self._client.read_log_page(self._streams, until=0, **self._filters)

    async def prepare(self, records: Iterable[Record]) -> None:
        """Look up what `accepts` needs for these records."""
        if self._filters:
            for partition in {record.stream for record in records}.difference(self._tests):
                self._tests[partition] = await self._test_for(partition)

    def accepts(self, record: Record) -> bool:
        test = self._tests.get(record.stream)
        return (
            record.timestamp in self._times
            and record.offset in self._offsets
            and record.index in self._indexes
            and (test is None or test(record))
        )

    async def _test_for(self, partition: str) -> Callable[[Record], bool] | None:
        from ..record_filters import field_names_of, predicate  # imports parts of a node

        names = "contains", "ignore_case", "where", "level", "excludes"
        wanted = record_filter(*map(self._filters.get, names))
        sources: dict[str, str] = {}
        if field_names_of(wanted):
            # As on a node, a partition without an index uses that of the first.
            for name in dict.fromkeys(map(public_name, [topic_of(partition), partition])):
                sources |= {each.name: each.on for each in await self._client.indexes(name)}
        report = partial(caller_of(self._client).type_notes.report, self._streams)
        return predicate(wanted, self._filters.get("key"), None, ALL_TIMES, sources, report)
