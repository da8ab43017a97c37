"""The steps of a read that ends: its bounds, and the way to read the pages between them."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from ...client.async_client import AsyncClient
from ...client.models.streams import Page
from ...client.partitions import OFFSET_REASON, partition_required
from ...common.partitions import is_partition
from .last_records import before_last, find_last
from .pages import PAGE_RECORDS, Bound, Filters, Found, OnNote, ReadPages
from .position import Position
from .time_range import in_time_range


async def is_topic(client: AsyncClient, stream: str, *bounds: Position | None) -> bool:
    """Return whether `stream` is the name of a whole topic.

    Raises UnknownStream; PartitionRequired if it is, and one of `bounds` is a positive offset.
    """
    partitions = (await client.stream(stream)).partitions
    if is_partition(stream) or not partitions:
        return False
    if any(each is not None and (each.offset or 0) > 0 for each in bounds):
        raise partition_required(stream, len(partitions), OFFSET_REASON)
    return True


class ReadPlan(NamedTuple):
    """A read of a stream or topic."""

    read: ReadPages
    """The reader of a range; for a topic, one that takes places."""
    is_topic: bool
    filters: Filters
    on_note: OnNote
    start: Position = Position()
    stop: Position = Position()
    count_max: int | None = None
    """Most records that the caller will take."""
    last: int | None = None
    """If given, only so many of the newest records are read."""
    is_reverse: bool = False
    append_time: bool = False
    has_history: bool = False

    async def records(self, client: AsyncClient, stream: str) -> Found:
        """Find the bounds, and return a generator of the records between them."""
        start, stop = await self._start(stream), await self._stop(client, stream)
        read, since, count = self._page_reader(client), self.start.timestamp, None
        if self.last is not None:
            size = min(PAGE_RECORDS, self.last)
            newest = read(stream, start, stop, timestamp=since, page_records=size, order="desc")
            start, count, _ = await find_last(newest, self.last)
            since = None
        size = min(PAGE_RECORDS, self.count_max or PAGE_RECORDS, count or PAGE_RECORDS)
        order = "desc" if self.is_reverse else "asc"
        pages = read(stream, start, stop, timestamp=since, page_records=size, order=order)
        return _first_records(pages, count)

    async def _start(self, stream: str) -> Bound:
        """Return the start, unless it is a time. With filters, a negative one counts matches."""
        offset = self.start.offset
        if offset is None or offset >= 0 or not self.filters:
            return offset
        return await before_last(self.read, stream, -offset, self.filters, self.on_note)

    async def _stop(self, client: AsyncClient, stream: str) -> Bound:
        """Return the end, unless it is a time, in a form that later appends do not move."""
        offset = self.stop.offset
        if offset is None or offset >= 0:
            return offset
        if self.filters or self.is_topic:
            return await before_last(self.read, stream, -offset, self.filters, self.on_note)
        page = await client.read_page(stream, offset, limit=1)
        return page.records[0].offset if page.records else page.high_watermark

    def _page_reader(self, client: AsyncClient) -> ReadPages:
        """Return the function that reads a range's pages, selected by the filters and times."""
        read: ReadPages = partial(self.read, append_time=self.append_time, **self.filters)
        is_unbounded = {self.stop.timestamp, self.count_max, self.last} == {None}
        is_bulk = is_unbounded and not (self.is_reverse or self.filters or self.has_history)
        return in_time_range(
            client,
            read,
            self.start,
            self.stop,
            self.on_note,
            is_bulk=is_bulk,
            is_topic=self.is_topic,
        )


async def _first_records(pages: AsyncGenerator[Page], count: int | None) -> Found:
    """Yield the records of `pages`: all, or the first `count`."""
    async with aclosing(pages):
        while count != 0 and (page := await anext(pages, None)) is not None:
            records = page.records if count is None else page.records[:count]
            count = None if count is None else count - len(records)
            yield records
