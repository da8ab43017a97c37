"""`cute read`: the records that are chosen from the pages of a stream."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from cute_logger.client import Page, Record
from cute_logger.node.cli.positions import Position
from cute_logger.node.cli.read_command import Range, _end_of_search, _found, _newest


def page(*offsets: int) -> Page:
    records = [Record(b"", offset=offset, timestamp=offset) for offset in offsets]
    return Page("s", records, 0, 0, 100, index=1, term=1, lag_ms=0)


@pytest.mark.parametrize("partition", [None, "s"])
async def test_newest_matches_are_found_past_pages_without_matches(partition: str | None) -> None:
    async def read(*_args: Any, **_options: Any) -> AsyncGenerator[Page, None]:
        for each in (page(), page(), page(40), page(), page(9, 7)):
            yield each

    ranges = {partition: Range("s", None, None)}
    assert await _newest(read, ranges, None, 2) == {partition: Range("s", 9, 41)}
    assert await _newest(read, ranges, None, 5) == {partition: Range("s", 7, 41)}
    assert [each async for each in _found(read, {}, None, None)] == []


@pytest.mark.parametrize(
    ("start", "record_bytes", "stop"),
    [(0, 1, 100), (0, 8 << 20, 56), (-5, 8 << 20, 56), (50, 8 << 20, 66)],
)
async def test_incomplete_search_is_reported(
    start: int, record_bytes: int, stop: int, capsys: pytest.CaptureFixture[str]
) -> None:
    info = SimpleNamespace(log_start_offset=0, high_watermark=100, bytes=100 * record_bytes)
    client: Any = SimpleNamespace(
        read_page=AsyncMock(return_value=page(40)), stream=AsyncMock(return_value=info)
    )
    assert await _end_of_search(client, "s", Position(offset=start), 40, "local") == stop
    assert (f"up to offset {stop}" in capsys.readouterr().err) == (stop < 100)
