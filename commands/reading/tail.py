"""The steps of a read that follows a partition: where it begins, and its pages from there on."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial

from ...client.api.read_options import pages_of_size
from ...client.async_client import AsyncClient
from ...client.errors import Gap, Refused
from ...client.internal import tail_partition
from ...client.models.streams import Page
from ...client.read_budget import PageDecoder
from ...client.tail.tail import OnGap
from .merge_budget import largest_page
from .pages import Filters, OnNote
from .position import Position
from .ranges import Range, resolve_offset


async def range_from(
    client: AsyncClient,
    stream: str,
    start: Position,
    filters: Filters,
    on_note: OnNote,
    pages_max: float,
) -> Range:
    """Return the offset range that begins at `start`. If `start` is a time, the range ends at the
    current high watermark; otherwise it is unbounded.
    """
    if start.timestamp is None:
        first = await resolve_offset(client, stream, start.offset, filters, on_note, pages_max)
        return Range(stream, first, None)
    end = (await client.stream(stream)).high_watermark
    return Range(stream, await client.offset_at(stream, start.timestamp), end)


async def tail_pages(
    client: AsyncClient,
    part: Range,
    since: int | None,
    filters: Filters,
    on_gap: OnGap,
    *,
    append_time: bool = False,
    decoder: PageDecoder | None = None,
) -> AsyncGenerator[Page]:
    """Yield the pages from the start of `part` on; `since` leaves out its older records.

    What arrives after `part` is yielded whatever its time. `decoder` is given for one of several
    partitions.
    """
    start, stop, stream_id = part.start, part.stop or 0, None
    if since is not None:
        # A read lets the node skip by time. The tail retries or reports whatever ends it early.
        try:
            pages = client.read_pages(
                part.stream,
                None,
                part.stop,
                from_time=since,
                append_time=append_time,
                **filters,
            )
            async with aclosing(pages):
                while (page := await _next_page_in_turn(pages, decoder)) is not None:
                    if stream_id is None and start is not None and start < page.log_start_offset:
                        break  # trimmed since `part` was resolved
                    start, stream_id = min(page.next_offset, stop), page.stream_id
                    yield page
        except Refused as refusal:
            if isinstance(refusal, Gap) and on_gap == "raise":
                raise
    follow = client.tail_pages if decoder is None else partial(tail_partition, client, decoder)
    pages = follow(
        part.stream, start, on_gap=on_gap, stream_id=stream_id, append_time=append_time, **filters
    )
    async with aclosing(pages):
        async for page in pages:
            if since is not None:
                page.records[:] = [
                    each
                    for each in page.records
                    if (each.offset or 0) >= stop or (each.timestamp or 0) >= since
                ]
            yield page


async def _next_page_in_turn(
    pages: AsyncGenerator[Page], decoder: PageDecoder | None
) -> Page | None:
    """Return the next page of a read; one of several partitions waits for its turn."""
    if decoder is None or decoder.budget is None:
        return await anext(pages, None)
    async with decoder.turn():
        with pages_of_size(largest_page(decoder.budget.busy_partitions)):
            return await anext(pages, None)
