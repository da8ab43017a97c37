"""The records in commit order, up to an end at which compaction has hidden no key.

A read ends where the log ended when it began. If a key is written meanwhile, compaction can remove
that key's last record within the range before the read gets to it. The key would then seem to be
missing, or to have an older value. So a compacted stream is read in rounds, until the records that
were appended during one round have all been seen: every key that could have lost a record then has
a newer one.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing

from cute_logger.client.api.trims import PartitionStarts
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.global_order.pages import continuing, in_pieces
from cute_logger.client.models.log import LogPage
from cute_logger.client.record import Record
from cute_logger.client.tail.tail import OnGap
from cute_logger.common.partitions import public_name

from ..admin.state_streams import is_compacted


class CommitReader:
    """The reader of one stream, topic or pattern."""

    def __init__(self, client: AsyncClient, streams: str, on_gap: OnGap) -> None:
        self._client, self._streams, self._on_gap = client, streams, on_gap
        self.starts = PartitionStarts()
        self._cursor: int | str = 0
        self._run_starts: dict[str, int] = {}
        self._run_ends: dict[str, int] = {}
        """With `_run_starts`, each partition's latest offsets that were read without a hole."""

    async def batches(self, key: str | None = None) -> AsyncGenerator[list[Record]]:
        """Yield the records. With `key`, those of other keys may be left out.

        Each key's last record among them was its newest at some time during the call. Raises Gap,
        and UnknownStream if a named stream is replaced.
        """
        ends = await self._compacted_ends()
        appended: dict[str, range] = {}
        earlier: AsyncGenerator[LogPage] | None = None
        while True:
            pages = self._client.read_log_pages(
                self._streams, self._cursor, key=None if appended else key, on_gap=self._on_gap
            )
            if earlier is not None:
                continuing(earlier, pages)
            earlier = pages
            async with aclosing(in_pieces(pages)):
                async for page in pages:
                    self._cursor = page.cursor
                    self._note_starts(page)
                    if ends:
                        self._extend_runs(page.records)
                    yield page.records
            if appended and self._has_seen(appended):
                return
            starts, ends = ends, await self._compacted_ends()
            ranges = {name: range(starts.get(name, 0), end) for name, end in ends.items()}
            appended = {name: offsets for name, offsets in ranges.items() if offsets}
            if not appended:
                return

    async def _compacted_ends(self) -> dict[str, int]:
        """Return the high watermark of each partition that is compacted."""
        listed = await self._client.streams(self._streams)
        return {
            public_name(each.name): each.high_watermark for each in listed if is_compacted(each)
        }

    def _note_starts(self, page: LogPage) -> None:
        self.starts.note(page.records)
        for gap in page.gaps:
            if gap.stream is not None:
                self.starts.note_gap(gap.stream)

    def _extend_runs(self, records: list[Record]) -> None:
        for record in records:
            name = public_name(record.stream)
            if self._run_ends.get(name) != record.offset:
                self._run_starts[name] = record.offset
            self._run_ends[name] = record.offset + 1

    def _has_seen(self, appended: Mapping[str, range]) -> bool:
        return all(
            self._run_ends.get(name, 0) >= offsets.stop and self._run_starts[name] <= offsets.start
            for name, offsets in appended.items()
        )
