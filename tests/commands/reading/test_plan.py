"""`cute read`: selecting records from the pages of a stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from cute_logger.client import NoLeader, Page, Record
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


async def test_merge_ends_at_the_first_timeout() -> None:
    """Partitions take turns on the link, so each would wait for its own timeout."""
    timed_out = []

    async def read(stream: str, *_args: Any, **_options: Any) -> AsyncGenerator[Page]:
        for _ in range(1 if stream == "s@0" else 100):
            await asyncio.sleep(0)
        timed_out.append(stream)
        raise NoLeader("no leader")
        yield

    ranges = {f"s@{number}": Range(f"s@{number}", None, None) for number in range(8)}
    with pytest.raises(NoLeader):
        await anext(find_records(read, ranges, None, None, print))
    assert timed_out == ["s@0"]
