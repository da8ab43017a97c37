"""Parsing points in time, in the formats that people and programs send."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta

import pytest

from cute_logger.client import AsyncClient, InvalidRequest, Record

NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
NOON_MS = 1_769_860_800_000


@pytest.fixture
async def log(node):
    """A client of a node whose `orders` has a record from 12:00 on 31 January
    2026, and a current one."""
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("orders")
        await log.produce("orders", Record(b"old", timestamp=NOON))
        await log.produce("orders", b"new")
        yield log


async def test_python_accepts_times_in_every_form(log) -> None:
    second = timedelta(seconds=1)
    for begin in (NOON_MS, NOON, "2026-01-31T13:00+01:00", "@1769860800", "start"):
        assert len(await log.read("orders", timestamp=begin)) == 2, begin
        assert await log.offset_at("orders", begin) == 0, begin
    for begin in (NOON + second, "-10m", "10 minutes ago"):
        assert [r.value for r in await log.read("orders", timestamp=begin)] == [b"new"], begin
        assert [r.value async for r in log.read_iter("orders", timestamp=begin)] == [b"new"], begin
    assert not await log.read("orders", timestamp="end")
    followed = log.tail("orders", NOON + second)
    assert (await anext(followed)).value == b"new"
    await followed.aclose()


async def test_python_refuses_a_time_whose_zone_is_missing(log) -> None:
    naive = NOON.replace(tzinfo=None)
    for given in (naive, naive.isoformat()):
        with pytest.raises(ValueError, match=r"timestamp: .* no time zone"):
            await log.read("orders", timestamp=given)
        with pytest.raises(ValueError, match=r"timestamp: .* no time zone"):
            await log.produce("orders", b"", timestamp=given)


async def test_seconds_are_distinguished_from_milliseconds(node, log) -> None:
    now_s = int(time.time())
    with pytest.raises(InvalidRequest, match="may be seconds"):
        await log.read("orders", timestamp=now_s)
    sent = {"json": {"records": [{"value": "x", "timestamp": now_s}]}}
    problem = await node.refused("POST", "/v1/streams/orders/records", "invalid_request", **sent)
    assert "may be seconds" in problem["detail"]

    # A stream that has only such times can be read by them.
    await log.produce("old", Record(b"", timestamp=now_s, offset=0), create=True)
    assert len(await log.read("old", timestamp=now_s)) == 1


async def test_http_accepts_time_strings_with_a_zone(node, log) -> None:
    path = "/v1/streams/orders/records"
    record = {"value": "x", "timestamp": "2026-01-31T13:00:00.250+01:00"}
    await node.call("POST", path, status=200, json={"records": [record]})
    for begin, count in ((str(NOON_MS), 3), ("2026-01-31T12:00:00Z", 3), ("-10m", 2), ("end", 0)):
        page = await node.call("GET", path, status=200, params={"timestamp": begin})
        assert len(page["records"]) == count, begin
    assert (await log.read("orders", -1))[0].timestamp == NOON_MS + 250
    for wrong in ("yesterday", "2026-01-31T12:00:00", "soon"):
        problem = await node.refused("GET", path, "invalid_request", params={"timestamp": wrong})
        assert problem["field"] == "timestamp"
