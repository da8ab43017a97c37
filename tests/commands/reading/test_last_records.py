"""The search for the last records in the pages of a descending read."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from cute_logger.client import Page, Record
from cute_logger.commands.reading.last_records import find_last


async def pages(*groups: list[int]) -> AsyncGenerator[Page]:
    for number, offsets in enumerate(groups):
        records = [Record(b"", offset=offset) for offset in offsets]
        yield Page("s", records, 90 - number, 0, 100, index=1, term=1, lag_ms=0)


async def test_last_matches_are_found_past_pages_without_matches() -> None:
    groups = [], [], [40], [], [9, 7]
    assert await find_last(pages(*groups), 2) == (9, 2, None)
    assert await find_last(pages(*groups), 5) == (7, 3, None)
    assert await find_last(pages([], []), 5) == (100, 0, None)


async def test_search_gives_up_only_if_pages_remain() -> None:
    assert await find_last(pages([95], []), 5, pages_max=2) == (95, 1, None)
    start, found, page = await find_last(pages([95], [], [3]), 5, pages_max=2)
    assert (start, found, page.next_offset) == (95, 1, 89)
