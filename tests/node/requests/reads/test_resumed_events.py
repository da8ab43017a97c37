"""A reader that reconnects as a browser does gets the same records as one that stays connected."""

from __future__ import annotations

import re
import time
from functools import partial

import pytest

from cute_logger.common.moments import parse_moment

from ...http.test_events import RECORDS, follow, trim
from .test_global_order_consumers import follow_log, texts

DAY_MS = 86_400_000
LATE_MS = 100
TIMES = [
    {},
    {"timestamp": "end"},
    {"timestamp": "now"},
    {"timestamp": "-1h"},
    {"timestamp": "2001-01-01T00:00:00Z"},
    {"timestamp": "2999-01-01T00:00:00Z"},
    {"timestamp": "now", "contains": "b"},
    {"from_time": "now"},
    {"from_time": "NOW", "key": "b"},
    {"from_time": "50ms ago"},
    {"from_time": "-1h"},
    {"from_time": "yesterday 00:00Z"},
    {"from_time": "2001-01-01T00:00:00Z"},
]
OFFSETS = [{"offset": 0}, {"offset": -1}, {"offset": -2}, {"offset": 0, "from_time": "now"}]
follow_all = partial(follow_log, streams="ord*")
both_routes = pytest.mark.parametrize("open_read", [follow, follow_all], ids=["stream", "log"])


@pytest.fixture
async def orders(node):
    await node.create("orders")
    return node


def now_ms() -> int:
    return time.time_ns() // 1_000_000


async def append(node, value: str, age_ms: int = 0) -> None:
    record = {"key": value[0], "value": value} | (
        {"timestamp": now_ms() - age_ms} if age_ms else {}
    )
    await node.call("POST", RECORDS, status=200, json={"records": [record]})


async def through(events, value: str) -> list:
    found = [await events.next()]
    while found[-1].fields.get("value") != value:
        found.append(await events.next())
        assert [each.kind for each in found[-3:]] != ["heartbeat"] * 3, f"{value} is missing"
    return found


@pytest.mark.parametrize("is_empty", [True, False])
@pytest.mark.parametrize(
    ("route", "query"),
    [*(("stream", each) for each in TIMES + OFFSETS), *(("log", each) for each in TIMES)],
    ids=str,
)
async def test_reconnect_after_any_event(orders, monkeypatch, route, query, is_empty) -> None:
    monkeypatch.setattr("cute_logger.node.http.handlers.events._LATE_MS", LATE_MS)
    open_read = partial(follow if route == "stream" else follow_all, orders, **query)
    for _ in range(0 if is_empty else 2):
        await append(orders, "before", 9 * DAY_MS)
    async with open_read() as events:
        whole = [await events.next()]
        for value, age_ms in (("a", 0), ("backdated", 3 * DAY_MS), ("b", 0), ("c", 0)):
            await append(orders, value, age_ms)
        outage_end = now_ms() + 2 * LATE_MS
        await orders.until(lambda: now_ms() > outage_end)
        await append(orders, "bye")
        whole += await through(events, "bye")
    assert "b" in texts(whole)
    headers = {}
    for count, event in enumerate(whole[:-1], 1):
        if event.id is not None:
            assert re.fullmatch("[0-9]{1,18}", event.id), "an id holds only a position"
            headers = {"Last-Event-ID": event.id}
        async with open_read(headers=headers) as events:
            assert texts(await through(events, "bye")) == texts(whole[count:])


@both_routes
@pytest.mark.parametrize("is_missed", [True, False])
async def test_resumed_time_allows_for_a_producers_delay(orders, open_read, is_missed) -> None:
    async with open_read(orders, from_time="now") as events:
        headers = {"Last-Event-ID": (await events.next()).id}
    late = {"records": [{"value": "late", "timestamp": now_ms()}]}
    if is_missed:
        await append(orders, "backdated", DAY_MS)
    async with open_read(orders, from_time="now", headers=headers) as events:
        await append(orders, "backdated", DAY_MS)
        await orders.call("POST", RECORDS, status=200, json=late)
        await append(orders, "bye")
        assert texts(await through(events, "bye")) == ["late", "bye"]


@both_routes
@pytest.mark.parametrize("trimmed", [1, 2])
async def test_records_trimmed_during_the_outage_are_a_gap(orders, open_read, trimmed) -> None:
    async with open_read(orders, from_time="now") as events:
        headers = {"Last-Event-ID": (await events.next()).id}
    await orders.append("orders", "a", "b")
    await trim(orders, trimmed)
    async with open_read(orders, from_time="now", headers=headers) as events:
        await append(orders, "bye")
        found = await through(events, "bye")
    assert found[1].kind == "gap"
    assert texts(found) == ["a", "b", "bye"][trimmed:]


def test_time_of_day_keeps_its_date_over_midnight() -> None:
    before = parse_moment("yesterday 09:00Z")
    assert parse_moment("09:00Z", age_ms=DAY_MS) in (before, parse_moment("yesterday 09:00Z"))
