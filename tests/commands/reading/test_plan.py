"""`cute read`: selecting records from the pages of a stream."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any

import pytest

from cute_logger.client import Page, Record
from cute_logger.commands.reading.plan import find_records, newest_ranges
from cute_logger.commands.reading.ranges import Range


def page(*offsets: int) -> Page:
    records = [Record(b"", offset=offset, timestamp=offset) for offset in offsets]
    return Page("s", records, 0, 0, 100, index=1, term=1, lag_ms=0)


@pytest.mark.parametrize("partition", [None, "s"])
async def test_newest_matches_are_found_past_pages_without_matches(partition: str | None) -> None:
    async def read(*_args: Any, **_options: Any) -> AsyncGenerator[Page]:
        for each in (page(), page(), page(40), page(), page(9, 7)):
            yield each

    ranges = {partition: Range("s", None, None)}
    assert await newest_ranges(read, ranges, None, 2, print) == {partition: Range("s", 9, 41)}
    assert await newest_ranges(read, ranges, None, 5, print) == {partition: Range("s", 7, 41)}
    assert [each async for each in find_records(read, {}, None, None, print)] == []
