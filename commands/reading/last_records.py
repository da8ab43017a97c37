"""The search for the last records of a stream or topic that match a read's filters."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from math import inf
from typing import NamedTuple

from ...client.global_order.places import Place, place_after_entry, place_before
from ...client.models.streams import Page
from .pages import PAGE_RECORDS, Bound, Filters, OnNote, ReadPages, is_of_topic


class LastRecords(NamedTuple):
    start: Bound
    """The bound before the oldest record that was found; without any, the end of the stream."""
    found: int
    unfinished: Page | None = None
    """The last page that was read, if the search gave up before it reached the beginning."""


async def find_last(pages: AsyncGenerator[Page], count: int, pages_max: float = inf) -> LastRecords:
    """Find the last `count` records in descending `pages`, of which it searches `pages_max`."""
    start: Bound = None
    found, previous = 0, None
    async with aclosing(pages):
        async for page in pages:
            if pages_max <= 0:
                return LastRecords(start, found, previous)
            records = page.records[: count - found]
            if records and is_of_topic(page):
                start = place_before(page, records, start if isinstance(start, Place) else None)
            elif records:
                start = records[-1].offset
            elif start is None:
                start = _end_of(page)
            found += len(records)
            if found == count:
                break
            pages_max, previous = pages_max - 1, page
    return LastRecords(start, found)


def _end_of(page: Page) -> Bound:
    return place_after_entry(page, page.index) if is_of_topic(page) else page.high_watermark


async def before_last(
    read: ReadPages,
    stream: str,
    count: int,
    filters: Filters,
    on_note: OnNote,
    pages_max: float = inf,
) -> Bound:
    """Return the bound before the last `count` records that match `filters`."""
    pages = read(stream, order="desc", page_records=min(count, PAGE_RECORDS), **filters)
    start, _, page = await find_last(pages, count, pages_max)
    if page is not None:
        sought = "key" if "key" in filters else "text" if "contains" in filters else "filter"
        reach = "only in part" if is_of_topic(page) else f"back to offset {page.next_offset}"
        on_note(
            f"{stream} was searched for the {sought} {reach}; `--from {-count}` searches all of it"
        )
    return start
