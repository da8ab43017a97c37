"""The steps of a read that follows a stream or topic: its start, and its records from there."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from math import inf
from typing import NamedTuple

from ...client.async_client import AsyncClient
from ...client.errors import Gap, PartitionRequired, Refused
from ...client.global_order.places import Place
from ...client.internal import follow_pages
from ...client.models.streams import Page
from ...client.record import Record
from ...client.tail.tail import OnGap
from ...common.partitions import number_of, public_name
from .last_records import before_last
from .pages import Bound, Filters, Found, OnNote, ReadPages
from .position import Position


class FollowPlan(NamedTuple):
    """A tail of a stream or topic. A stream may become a topic meanwhile."""

    read: ReadPages
    """The reader of a range; for a topic, one that takes places."""
    is_topic: bool
    filters: Filters
    on_note: OnNote
    on_gap: OnGap = "raise"
    append_time: bool = False
    pages_max: float = inf
    """Pages that are searched for the matches before a negative start."""

    async def records(
        self, client: AsyncClient, stream: str, start: Position, last: int | None = None
    ) -> Found:
        """Yield the records from `start` on, or else from the `last` ones on, indefinitely."""
        if last is None and start.timestamp is not None:
            since = self._topic_since if self.is_topic else self._stream_since
            pages = since(client, stream, start.timestamp)
        else:
            pages = self._follow(client, stream, await self._start(stream, start.offset, last))
        async with aclosing(pages):
            async for page in pages:
                yield page.records

    async def _start(self, stream: str, offset: int | None, last: int | None) -> Bound:
        if last is not None:
            return await before_last(self.read, stream, last, self.filters, self.on_note)
        if offset is None or offset >= 0 or not self.filters:
            return offset
        return await before_last(
            self.read, stream, -offset, self.filters, self.on_note, self.pages_max
        )

    async def _stream_since(
        self, client: AsyncClient, stream: str, since: int
    ) -> AsyncGenerator[Page]:
        """Yield the pages of one partition from a time on, and then whatever arrives."""
        stop = (await client.stream(public_name(stream))).high_watermark
        start, stream_id = await client.offset_at(stream, since), None
        async with aclosing(self._backlog(stream, stop, since)) as pages:
            async for page in pages:
                if stream_id is None and start < page.log_start_offset:
                    break  # trimmed since it was looked up
                start, stream_id = min(page.next_offset, stop), page.stream_id
                yield page

        def is_new(record: Record) -> bool:
            return (record.offset or 0) >= stop or number_of(record.stream or "") > 0

        pages = self._follow(client, stream, start, stream_id=stream_id)
        async with aclosing(pages):
            async for page in pages:
                yield _without_older(page, since, is_new)

    async def _topic_since(
        self, client: AsyncClient, topic: str, since: int
    ) -> AsyncGenerator[Page]:
        """Yield the pages of a topic from a time on, and then whatever arrives."""
        end, cursor = (await client.read_log_page(topic, until=0)).index, None
        async with aclosing(self._backlog(topic, Place(None, end, end, {}), since)) as pages:
            async for page in pages:
                cursor = page.cursor
                yield page
        pages = self._follow(client, topic, cursor, timestamp=since if cursor is None else None)
        async with aclosing(pages):
            async for page in pages:
                yield _without_older(page, since, lambda record: (record.index or 0) > end)

    async def _backlog(self, stream: str, stop: Bound, since: int) -> AsyncGenerator[Page]:
        """Yield the stored pages from a time on, by a read, in which the node can skip by time.

        It may end early. The tail that follows then retries, or reports the cause.
        """
        pages = self.read(
            stream, None, stop, from_time=since, append_time=self.append_time, **self.filters
        )
        try:
            async with aclosing(pages):
                async for page in pages:
                    yield page
        except Refused as refusal:
            if isinstance(refusal, Gap) and self.on_gap == "raise":
                raise

    async def _follow(
        self,
        client: AsyncClient,
        stream: str,
        start: Bound | str,
        *,
        timestamp: int | None = None,
        stream_id: str | None = None,
    ) -> AsyncGenerator[Page]:
        follow: ReadPages = partial(
            follow_pages, on_gap=self.on_gap, append_time=self.append_time, **self.filters
        )
        pages = follow(client, stream, start, timestamp=timestamp, stream_id=stream_id)
        try:
            async with aclosing(pages):
                async for page in pages:
                    yield page
        except PartitionRequired:  # the stream has grown since the offset was found
            if not isinstance(start, int):
                raise
            empty = await client.read_page(public_name(stream), until=0, stream_id=stream_id)
            cursor = replace(empty, stream=stream, next_offset=start).cursor
            async with aclosing(follow(client, stream, cursor)) as pages:
                async for page in pages:
                    yield page


def _without_older(page: Page, since: int, is_new: Callable[[Record], bool]) -> Page:
    """Remove the records that are older than `since`, unless they came after the tail began."""
    page.records[:] = [
        each for each in page.records if (each.timestamp or 0) >= since or is_new(each)
    ]
    return page
