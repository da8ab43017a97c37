"""The selection of a read's records by their timestamps, which may be out of order."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Any

from ...client.api.reads import PAGE_BYTES
from ...client.async_client import AsyncClient
from ...client.global_order.places import place_after_entry
from ...client.models.streams import Page
from ...common.units import MiB
from .pages import Bound, OnNote, ReadPages, StreamReplaced, is_of_topic
from .position import Position

_LONG_SEARCH_BYTES = 128 * MiB
"""Bytes, counted in whole pages, that a read scans after the first record at or past `--to` before
a note explains why. Nodes skip those unless times are out of order.
"""


def in_time_range(
    client: AsyncClient,
    read: ReadPages,
    start: Position,
    end: Position,
    on_note: OnNote,
    *,
    is_bulk: bool,
    is_topic: bool,
) -> ReadPages:
    """Limit `read` to the times in `start` and `end`. `is_bulk` says that it wants all the rest."""
    if start.timestamp is not None and is_bulk:
        return partial(_read_pages_since, read, start.timestamp)
    read = partial(read, from_time=start.timestamp, to_time=end.timestamp)
    if end.timestamp is not None and not is_topic:  # the note advises an offset
        read = partial(_warn_of_long_search, client, read, end.timestamp, on_note)
    return read


async def _read_pages_since(
    read: ReadPages, since: int, stream: str, start: Bound, stop: Bound, **options: Any
) -> AsyncGenerator[Page]:
    """Filter by time here while most records match, since stored batches are much faster.

    Otherwise the node takes over, and skips the older records.
    """
    async with aclosing(read(stream, start, stop, **options)) as pages:
        async for page in pages:
            stop = _fixed_end(page, stop)
            count = len(page.records)
            page.records[:] = [each for each in page.records if (each.timestamp or 0) >= since]
            has_few = 2 * len(page.records) < count
            yield page
            if has_few:
                break
        else:
            return
    options |= {"timestamp": None, "from_time": since}
    rest = page.cursor if is_of_topic(page) else page.next_offset
    async with aclosing(read(stream, rest, stop, **options)) as pages:
        async for later in pages:
            if later.stream_id != page.stream_id:
                raise StreamReplaced(stream)
            yield later


def _fixed_end(page: Page, stop: Bound) -> Bound:
    """Return the end of the range that a read's first page has established."""
    if is_of_topic(page):
        return place_after_entry(page, page.index) if stop is None else stop
    return min(stop, page.high_watermark) if isinstance(stop, int) else page.high_watermark


async def _warn_of_long_search(
    client: AsyncClient,
    read: ReadPages,
    until: int,
    on_note: OnNote,
    stream: str,
    *args: Any,
    **options: Any,
) -> AsyncGenerator[Page]:
    """Yield the pages of `read`, with a note if many lie beyond the time `until`."""
    later, size = await client.offset_at(stream, until), 0
    async with aclosing(read(stream, *args, **options)) as pages:
        async for page in pages:
            yield page
            before, size = size, size + (PAGE_BYTES if page.next_offset > later else 0)
            if before < _LONG_SEARCH_BYTES <= size:
                on_note(
                    f"{stream} is searched to its end, since producers can set timestamps in any"
                    f" order. If yours ascend, `--to {later}` is faster"
                )
