"""The append times of a page's records, for reads with `append_time=1`.

Only a batch's header has that time. It is looked up after the page is complete, so that other
reads, filters and caches need not carry it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import astuple, replace

from cute_logger.common.units import KiB
from cute_logger.replication.errors import OffsetTrimmed
from cute_logger.replication.model.types import StreamInfo
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.record import StoredRecord

from ..context import Context
from .pages import PackedRecord, Page, TextRecord

_READ_BYTES: Final = 16 * KiB
"""Size of one read: many single appends, but little waste between the matches of a filter."""


async def add_append_times(
    context: Context, info: StreamInfo, page: Page, *, is_descending: bool = False
) -> None:
    """Fill `page.append_times`. Raises what `Reads.read` raises.

    If records were trimmed since the page was read, the result is that of a slightly later read: a
    descending page loses them, and an ascending one raises OffsetTrimmed.
    """
    reads = context.live_replica().reads
    batch: Batch | None = None
    following: Iterator[Batch] = iter(())
    for record in reversed(page.records) if is_descending else page.records:
        try:
            while batch is None or batch.next_offset <= record.offset:
                if (batch := next(following, None)) is None:
                    stream = reads.find(info.name, info.id)
                    reads.check_offset(info.name, record.offset)
                    following = iter(await reads.batches(stream, record.offset, _READ_BYTES))
        except OffsetTrimmed:
            if not is_descending:
                raise
            page.append_times.clear()
        else:
            page.append_times[record.offset] = batch.timestamp
    page.records = page.records[: len(page.append_times)]


def timed_text(record: TextRecord, page: Page) -> TextRecord:
    """Return a record of `page` with its append time, for JSON."""
    return replace(record, append_time=page.append_times[record.offset])


def timed_packed(record: StoredRecord, page: Page) -> PackedRecord:
    """Return a record of `page` with its append time, for msgpack."""
    return replace(PackedRecord(*astuple(record)), append_time=page.append_times[record.offset])
