"""The memory of a read that merges partitions by time.

A merge needs the next timestamp of every partition, so none can wait for room. Each has a share,
and a page's excess is kept while the spare lasts. Otherwise the excess is dropped, and read again
when its time has come. From then on the partitions ask for smaller pages.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import Any

import click

from cute_logger.client.api.reads import BATCHES_FROM_RECORDS, PAGE_BYTES
from cute_logger.client.record_memory import memory_of, prefix_within
from cute_logger.common.units import MiB

from .gaps import ReadPages
from .partitions import Deferred, PartitionPages

SHARED_BYTES = 16 * MiB
"""Memory of decoded records that is divided equally among the partitions."""
SPARE_BYTES = 16 * MiB
"""Memory by which the partitions together may exceed their shares."""


class MergeBudget:
    """The limit of the records that the partitions of one merge hold."""

    def __init__(self, read: ReadPages, partitions: int) -> None:
        self._read = read
        self._share = max(1, SHARED_BYTES // max(1, partitions))
        self._spare = SPARE_BYTES
        self._page_bytes = PAGE_BYTES
        """Size of the pages; as large as possible, because it also limits what a filter scans."""

    async def pages(
        self, stream: str, start: int | None, stop: int | None, **options: Any
    ) -> PartitionPages:
        """Yield the pages of one partition; `options` include `order` and `page_records`."""
        stream_id, is_due = None, False
        while True:
            options["page_bytes"] = self._page_bytes
            async with aclosing(self._read(stream, start, stop, **options)) as pages:
                async for page in pages:
                    if stream_id not in (None, page.stream_id):
                        raise click.ClickException(f"stream {stream} was deleted and created again")
                    stream_id = page.stream_id
                    stop = page.high_watermark if stop is None else min(stop, page.high_watermark)
                    borrowed = max(0, memory_of(page.records) - self._share)
                    if is_due and len(page.records) == 1:
                        borrowed = 0  # it is printed at once
                    if borrowed > self._spare:
                        break
                    is_due = is_due and not page.records
                    self._spare -= borrowed
                    yield page
                    self._spare += borrowed
                else:
                    return
            self._page_bytes = min(PAGE_BYTES, max(1, self._share // 2))
            kept = max(int(is_due), prefix_within(page.records, self._share))
            offset, timestamp = page.records[kept].offset, page.records[kept].timestamp
            del page.records[kept:]
            yield page
            yield Deferred(timestamp or 0)
            is_due = True
            # Smaller pages come as single records, which the node cuts at `page_bytes`.
            options["page_records"] = min(options["page_records"], BATCHES_FROM_RECORDS - 1)
            if options["order"] == "desc":
                stop = offset + 1
            else:
                start, options["timestamp"] = offset, None
