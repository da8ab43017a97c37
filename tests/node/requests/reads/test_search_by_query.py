"""Conditions and searches by query, over HTTP and from the Python clients."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    ConditionFailed,
    NoMatch,
    OffsetTrimmed,
    Record,
    TxAppend,
    UnknownIndex,
)
from cute_logger.client.record import known_ms

SEARCH = "/v1/streams/school/search"
RECORDS = "/v1/streams/school/records"
COURSE = [("type", ["Joined", "Left"]), ("tag", "course:1")]
TAG = {"index": "tag", "eq": "a"}


def event(type_: str, *tags: str, timestamp: int | None = None) -> Record:
    return Record(b"{}", headers={"type": type_, "tags": json.dumps(tags)}, timestamp=timestamp)


def offsets(result: Any) -> list[int]:
    return [record.offset for record in result.records]


async def prepare(log: AsyncClient) -> None:
    await log.create_stream("school")
    await log.create_index("school", "type", "header:type")
    await log.create_index("school", "tag", "header:tags[]")


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as log:
        await prepare(log)
        yield log


async def test_query_condition_holds_until_the_query_matches_again(log: AsyncClient) -> None:
    await log.produce("school", [event("Opened", "course:1"), event("Joined", "course:1", "ann")])
    seen = await log.query("school", COURSE, {"tag": "bob"})
    assert (offsets(seen), seen.high_watermark, seen.condition.after) == ([1], 2, 1)
    await log.produce("school", [event("Joined", "course:2"), event("Renamed", "course:1")])
    joined = event("Joined", "course:1", "bob")
    receipt = await log.produce("school", joined, only_if=seen.condition, idempotency_key="k")
    again = await log.produce("school", joined, only_if=seen.condition, idempotency_key="k")
    assert again.duplicate
    for condition in (seen.condition, NoMatch.any([[("tag", "bob")]]), NoMatch.any([], after=3)):
        with pytest.raises(ConditionFailed) as caught:
            await log.produce("school", joined, only_if=condition)
        assert caught.value.actual == receipt.first_offset
    await log.produce("school", joined, only_if=NoMatch.any([], after=receipt.last_offset))


async def test_a_transaction_has_a_query_for_each_append(log: AsyncClient) -> None:
    await log.create_stream("mail")
    await log.create_index("mail", "by-key", "key")
    parts = [
        TxAppend("mail", "welcome", only_if=NoMatch.any([("by-key", "nobody")])),
        TxAppend("school", event("Joined", "course:1"), only_if=NoMatch.any(COURSE)),
    ]
    await log.transact(parts)
    with pytest.raises(ConditionFailed) as caught:
        await log.transact(parts)
    assert (caught.value.facts["part_index"], caught.value.actual) == (1, 0)
    assert (await log.stream("mail")).high_watermark == 1


async def test_concurrent_query_conditions_admit_only_the_allowed_winners(cluster) -> None:
    async def join(node, student: str) -> None:
        async with AsyncClient([node.config.http_url]) as log:
            while len((seen := await log.query("school", COURSE)).records) < 3:
                try:
                    joined = event("Joined", "course:1", student)
                    await log.produce("school", joined, only_if=seen.condition)
                except ConditionFailed:
                    continue
                return

    async with AsyncClient([cluster[0].config.http_url]) as log:
        await prepare(log)
        await asyncio.gather(*(join(cluster[number % 3], str(number)) for number in range(9)))
        assert offsets(await log.query("school", COURSE, consistency="linearizable")) == [0, 1, 2]


async def test_all_pages_come_from_one_snapshot(log: AsyncClient) -> None:
    await log.produce("school", [event("Joined", "course:1")] * 5)
    pages = []
    async for page in log.query_pages("school", COURSE, limit=2):
        pages.append(page)
        await log.produce("school", event("Left", "course:1"))
    assert [offsets(page) for page in pages] == [[0, 1], [2, 3], [4]]
    assert {page.high_watermark for page in pages} == {5}
    resumed = log.query_pages("school", COURSE, cursor=pages[0].cursor)
    assert [offsets(page) async for page in resumed] == [[2, 3, 4]]


async def test_truncated_result_condition_covers_only_the_returned_records(
    log: AsyncClient,
) -> None:
    await log.produce("school", [event("Joined", "course:1")] * 3 + [event("Opened")])
    oldest = await log.query("school", COURSE, limit=2)
    newest = await log.query("school", COURSE, limit=2, order="desc")
    assert (offsets(oldest), oldest.condition.after) == ([0, 1], 1)
    assert (offsets(newest), newest.condition.after) == ([2, 1], 3)
    assert offsets(await log.query("school", COURSE, after=0)) == [1, 2]
    await log.trim("school", 2)
    assert offsets(await log.query("school", COURSE)) == [2]
    with pytest.raises(OffsetTrimmed):
        await log.query("school", COURSE, after=0)


async def test_time_range_applies_to_each_record(node, log: AsyncClient) -> None:
    now = datetime.now(UTC)
    ages = (60, 8, 30, 1, 6)
    stamps = [int((now - timedelta(minutes=age)).timestamp() * 1000) for age in ages]
    await log.produce("school", [event("Error", "a", timestamp=ms) for ms in stamps])
    assert offsets(await log.query("school", {"tag": "a"}, from_time="-20m")) == [1, 3, 4]
    between = await log.query("school", [], from_time=stamps[1], to_time=stamps[3], order="desc")
    assert offsets(between) == [4, 1]
    body = {"any": [[TAG]], "to_time": "-20m", "limit": 1}
    first = await node.call("POST", SEARCH, status=200, json=body)
    second = await node.call("POST", SEARCH, status=200, json=body | {"cursor": first["cursor"]})
    assert [each["offset"] for each in first["records"] + second["records"]] == [0, 2]


async def test_hits_outside_of_the_range_of_time_cost_no_pages(node, log: AsyncClient) -> None:
    await node.until(lambda: node.replica.indexes.info("school", "tag").state == "ready")
    stamps = [known_ms(2**63 - 1), 1_700_000_000_000, *[None] * 300]
    await log.produce("school", [event("Error", "a", timestamp=ms) for ms in stamps])
    pages = log.query_pages("school", {"tag": "a"}, to_time="-1h", order="desc", limit=1)
    assert offsets(await anext(pages)) == [1]
    assert offsets(await log.query("school", {"tag": "a"}, from_time="-1h", limit=1)) == [0]


async def test_text_is_exact_and_another_value_also_finds_its_text(log: AsyncClient) -> None:
    await log.create_index("school", "id", "value:/ids/*")
    await log.create_index("school", "key", "key")
    values = [4711, "4711", '"4711"', None, "null", True, 2.5]
    await log.produce("school", [json.dumps({"ids": [value]}) for value in values])
    twins = {0: [0, 1], 3: [3, 4]}
    for offset, value in enumerate(values):
        assert offsets(await log.query("school", {"id": value})) == twins.get(offset, [offset])
        with pytest.raises(ConditionFailed) as caught:
            await log.produce("school", "", only_if=NoMatch.any({"id": [value]}))
        assert caught.value.actual == offset
    await log.produce("school", [Record(b"", key=b"\xff"), Record(b"", key=b"500")])
    assert offsets(await log.query("school", {"key": {b"\xff", 500}})) == [7, 8]
    with pytest.raises(ConditionFailed):
        await log.transact([TxAppend("school", "", only_if=NoMatch.any({"key": b"\xff"}))])


async def test_blocking_client_sends_a_query_too_long_for_a_url(node, log) -> None:
    items = [[("tag", [f"course:{a}.{b}" for b in range(20)])] for a in range(100)]

    def run() -> None:
        with Client(node.config.http_url) as blocking:
            blocking.produce("school", event("E", "course:99.19"), only_if=NoMatch.any(items))
            with pytest.raises(ConditionFailed):
                blocking.produce("school", "", only_if=NoMatch.any(*items))
            assert offsets(blocking.query("school", items)) == [0]
            assert [offsets(page) for page in blocking.query_pages("school", items)] == [[0]]
            with pytest.raises(UnknownIndex):
                blocking.produce("school", "", only_if=NoMatch.any({"nope": 1}))

    await asyncio.to_thread(run)


async def test_invalid_query_error_names_the_problem(node, log: AsyncClient) -> None:
    many = [[{"index": "tag", "in": ["a"] * 100}]] * 21
    for query, field in [
        ([], "any"),
        ([TAG], "any[0]"),
        ([[{"index": "tag"}]], "any[0][0].eq"),
        ([[], [TAG | {"in": ["a"]}]], "any[1][0].eq"),
        ([[{"index": "tag", "in": []}]], "any[0][0].in"),
        ([[{"index": "tag", "eq": ["a"]}]], "any[0][0].eq"),
        ([[{"index": "Tag", "eq": "a"}]], "any[0][0].index"),
        ([[{"index": "tag", "ge": "a"}]], "any[0][0].ge"),
        ([[TAG] * 17], "any[0]"),
        (many, "any"),
    ]:
        problem = await node.refused("POST", SEARCH, "invalid_request", json={"any": query})
        assert problem["field"] == field
        body = {"records": [{"value": ""}], "if": {"no_match": {"any": query, "after": -1}}}
        problem = await node.refused("POST", RECORDS, "invalid_request", json=body)
        assert problem["field"] == f"if.no_match.{field}"
    await log.produce("school", [event("E", "a")] * 2)
    page = await node.call("POST", SEARCH, status=200, json={"any": [[TAG]], "limit": 1})
    for name, value in [
        ("from_time", 1_700_000_000),
        ("to_time", "10m"),
        ("cursor", page["cursor"]),
    ]:
        body = {"any": [[]], name: value}
        assert (await node.refused("POST", SEARCH, "invalid_request", json=body))["field"] == name
    halves = [{"any": many[:11], "after": -1}] * 2
    body = {"records": [{"value": ""}], "if": {"no_match": halves}}
    await node.refused("POST", RECORDS, "invalid_request", json=body)
    body = {"records": [{"value": ""}], "if": {"no_match": TAG | {"any": [[]], "after": -1}}}
    await node.refused("POST", RECORDS, "invalid_request", json=body)


@pytest.mark.parametrize(
    ("items", "error"),
    [
        ((), ValueError),
        ((("tag", "a"),), TypeError),
        (("tag", "a"), TypeError),
        (([("tag", [])],), ValueError),
        (([("tag", float("nan"))],), ValueError),
        (([("tag", object())],), TypeError),
        (([("Tag", "a")],), ValueError),
    ],
)
async def test_a_malformed_query_is_not_sent(items: tuple[Any, ...], error: type) -> None:
    async with AsyncClient("http://127.0.0.1:1", timeout=1) as log:
        with pytest.raises(error):
            await log.query("school", *items)
        with pytest.raises(error):
            await log.produce("school", "", only_if=NoMatch.any(*items))


@pytest.mark.parametrize(
    ("query", "nearest"),
    [
        ("index=type&eq=Left&from_time=-10m", None),
        ("level=ERROR&service=pay", None),
        ("index=type&eq=Left&limt=1", "limit"),
        ("index=type&eq=Left&sort=desc", "order"),
    ],
)
async def test_a_search_by_get_points_to_the_query(node, log, query, nearest) -> None:
    problem = await node.refused("GET", f"{SEARCH}?{query}", "invalid_request")
    assert "POST" in problem["detail"]
    assert problem.get("nearest") == nearest
    assert ("nearest" in problem["detail"]) is (nearest is not None)
