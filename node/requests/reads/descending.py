"""Descending reads: the records below an offset, newest first.

`order=desc` only reverses a range: an ascending read returns the records of [offset, until), a
descending one those of [until, offset). So in both directions a page's `next_offset` is where the
next page starts, no record at a page boundary is skipped or repeated, and a client that continues
until a page is empty has seen everything. A time stands for the offset of its first record: an
ascending read starts there, a descending one ends there.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from cute_logger.replication.errors import OffsetTrimmed
from cute_logger.replication.model.types import StreamInfo
from cute_logger.replication.streams.search.filter import NO_FILTER
from cute_logger.replication.streams.search.reverse_reader import ReverseReader
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.filesystem import Buffer

from ..admission.access import Caller
from ..budgets import SMALL_BYTES
from ..context import Context
from ..page_budget import PageBudget
from ..queries import ReadQuery
from .freshness import catch_up_before_refusing
from .pages import (
    Page,
    expected_page_bytes,
    first_offset,
    offset_at,
    read_matches,
    take_records,
    visit_batches,
)


async def read_page_descending(
    context: Context, caller: Caller, info: StreamInfo, query: ReadQuery
) -> Page:
    """Read a page in descending offset order, scanning about `max_bytes` bytes.

    The caller releases the page's `budget`. Raises Problem `throttled`, and what `Reads.read`
    raises.
    """
    if not isinstance(query.from_time, int):
        return await _page_descending(context, caller, info, query)
    low = query.until or 0
    first = await context.live_replica().reads.lower_bound_for_time(info.name, query.from_time)
    page = await _page_descending(context, caller, info, replace(query, until=max(low, first)))
    if page.next_offset <= first:  # the rest of the range is older than `from_time`
        page.next_offset = min(page.next_offset, max(low, page.result.log_start_offset))
    return page


async def _page_descending(
    context: Context, caller: Caller, info: StreamInfo, query: ReadQuery
) -> Page:
    replica = context.live_replica()
    if not isinstance(query.timestamp, UnsetType):
        first = await offset_at(context, info, query.timestamp)
        low = first if isinstance(query.until, UnsetType) else max(first, query.until)
        query = replace(query, timestamp=UNSET, until=low)
    start = await _start_offset(context, query, info)
    if start > info.high_watermark:
        await catch_up_before_refusing(context)
        info = replica.reads.stream(info.name, info.id)
    replica.reads.check_offset(info.name, start)
    if query.filter != NO_FILTER:
        offsets = range(max(query.until or 0, info.log_start_offset), start)
        return await read_matches(context, caller, info, query, offsets, query.max_bytes)
    # Only the stream's current state; none of its batches.
    result = await replica.reads.read(
        info.name, info.high_watermark, bytes_max=1, stream_id=info.id
    )
    is_small = expected_page_bytes(info, query.limit, query.max_bytes) <= SMALL_BYTES
    page = Page(result, [], start, start, PageBudget(context, is_small))
    try:
        await _fill_page(context, info, page, query)
    except BaseException as error:
        page.budget.release()
        context.record_read_error(info.name, error)
        raise
    return page


async def _start_offset(context: Context, query: ReadQuery, info: StreamInfo) -> int:
    if isinstance(query.offset, UnsetType):
        return info.high_watermark
    return await first_offset(context, query, info)


async def _fill_page(context: Context, info: StreamInfo, page: Page, query: ReadQuery) -> None:
    """Add records to the page in descending offset order, until the page is full."""
    replica, name = context.live_replica(), info.name
    low = page.result.log_start_offset
    if not isinstance(query.until, UnsetType):
        low = max(low, query.until)

    async def read(offset: int, bytes_max: int) -> Sequence[Batch]:
        result = await replica.reads.read(name, offset, bytes_max=bytes_max, stream_id=info.id)
        return result.batches

    def add_batch(batch: Batch, body: Buffer) -> bool:
        records = batch.records(body)
        wanted = [each for each in reversed(records) if low <= each.offset < page.next_offset]
        if not take_records(page, query, wanted, len(body), passed=0):
            return False
        page.next_offset = max(min(page.next_offset, batch.base_offset), low)
        return True

    count = info.high_watermark - info.log_start_offset
    descent = ReverseReader(read, page.start, info.bytes / max(1, count))
    while page.next_offset > low:
        try:
            bytes_max = query.max_bytes - page.scanned_bytes
            batches = await descent.next(low, bytes_max, query.limit - len(page.records))
        except OffsetTrimmed:
            low = max(low, replica.reads.stream(name).log_start_offset)
            continue
        page.reserve(sum(batch.size for batch in batches))
        if not await visit_batches(context, page, batches, query.max_bytes, add_batch):
            return
        page.next_offset = max(min(page.next_offset, descent.at), low)
