"""A read can end at a time, and a time given instead of an offset is not silently ignored."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.api import read_options

from ...conftest import Node

FIRST_S = int(time.time()) - 3600
"""The time of offset 0; each further record is a minute later."""


def at(minute: int) -> datetime:
    return datetime.fromtimestamp(FIRST_S + 60 * minute, UTC)


def offsets(records: list[Record]) -> list[int | None]:
    return [record.offset for record in records]


@pytest.fixture
async def log(node: Node) -> AsyncIterator[AsyncClient]:
    read_options._told.clear()
    async with AsyncClient([node.config.http_url]) as client:
        await client.create_stream("s")
        await client.produce("s", [Record(b"", b"k", timestamp=at(each)) for each in range(5)])
        yield client


async def test_a_time_is_the_upper_end_in_both_orders(log: AsyncClient) -> None:
    for since, until, wanted in [
        (at(1), at(3), [1, 2]),
        (None, at(2).isoformat(), [0, 1]),
        (at(3), "now", [3, 4]),
        (None, "end", [0, 1, 2, 3, 4]),
        (None, "-2h", []),
        (at(3), at(1), []),
    ]:
        for order, step in ("asc", 1), ("desc", -1):
            options = {"timestamp": since, "order": order, "key": "k"}
            read = await log.read("s", until=until, **options)
            page = await log.read_page("s", until=until, **options)
            each = [record async for record in log.read_iter("s", stop=until, **options)]
            assert offsets(read) == offsets(page.records) == offsets(each) == wanted[::step]


async def test_read_with_a_future_end_time_waits_for_records(log: AsyncClient) -> None:
    waiting = asyncio.create_task(log.read("s", 5, until=at(600), wait_ms=30_000))
    await asyncio.sleep(0.2)
    await log.produce("s", "new")
    assert offsets(await waiting) == [5]


async def test_until_that_looks_like_a_timestamp_causes_a_warning(
    log: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    for no_end in (10**9, 2**31 - 1, 10**12, 2**62):
        assert len(await log.read("s", until=no_end)) == 5
    assert not caplog.records
    for _ in range(2):
        assert offsets(await log.read("s", until=(FIRST_S + 120) * 1000)) == [0, 1]
    (ms,) = caplog.messages
    assert "is interpreted as a time in ms" in ms
    with pytest.raises(ValueError, match="looks like Unix seconds"):
        await log.read("s", until=FIRST_S)


async def test_a_time_selects_older_records_after_later_ones(log: AsyncClient, node: Node) -> None:
    """The range still ends near the time, so that a reader can continue there."""
    end = at(2)
    assert (await log.read_page("s", until=end)).next_offset == 2
    late = await log.produce("s", Record(b"", timestamp=at(0)))
    await log.produce("other", Record(b"", timestamp=at(9)), create=True)
    await log.produce("s", Record(b"", timestamp=at(9)))
    for order, step in ("asc", 1), ("desc", -1):
        wanted = [0, 1, 5][::step]
        assert offsets(await log.read("s", until=end, order=order)) == wanted
        each = [r async for r in log.read_iter("s", stop=end, order=order, page_records=1)]
        assert offsets(each) == wanted
        assert offsets(await log.read_log("*", until=end, order=order, page_records=1)) == wanted
        query = {"until": end.isoformat(), "order": order}
        page = await node.call("GET", "/v1/log", status=200, params=query)
        assert ([each["offset"] for each in page["records"]], page["until"]) == (wanted, late.index)
    assert (await log.read_page("s", until=end)).next_offset == 6


async def test_invalid_until_is_named_in_the_error(log: AsyncClient) -> None:
    for until, reason in (
        ("3", "an offset as int or a time, got the string"),
        (1.5, "a time as"),
        ("soon", "is not a valid time"),
    ):
        with pytest.raises((TypeError, ValueError), match=f"until: .*{reason}"):
            await log.read("s", until=until)
    with pytest.raises(ValueError, match="cannot be combined"):
        await log.read("s", 3, until="now", order="desc")


async def test_http_time_errors_suggest_the_correct_syntax(log: AsyncClient, node: Node) -> None:
    for query, way in [
        (f"until={FIRST_S * 1000}", "timestamp=TIME&limit=1"),
        ("timestamp=yesterday", "write yesterday 00:00Z"),
        ("timestamp=09:00", "write 09:00Z"),
    ]:
        refused = await node.call("GET", f"/v1/streams/s/records?{query}", status=400)
        assert way in refused["detail"]
    await node.call("GET", "/v1/streams/s/records?timestamp=yesterday+00:00Z", status=200)
