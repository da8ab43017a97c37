"""A running reader that names a stream exactly ends when that is restored or recreated."""

# ruff: noqa: F811  # the fixtures are imported

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec import UNSET

from cute_logger.client import AsyncClient, Gap, UnknownStream
from cute_logger.client.global_order.pages import continuing
from cute_logger.node.http.handlers.global_order import log as handler
from cute_logger.node.requests.reads import log_reads

from .test_global_order import log, node, page, values  # noqa: F401

SSE, NDJSON = "text/event-stream", "application/x-ndjson"


@pytest.fixture(autouse=True)
async def topic(log: AsyncClient) -> None:
    await log.create_stream("t", partitions=2)
    await log.produce("t@1", "old")


async def recreate(log: AsyncClient, *records: str) -> str:
    """Replace the topic `t`, and return its new id."""
    await log.delete_stream("t")
    created = await log.create_stream("t", partitions=2)
    for record in records:
        await log.produce("t@1", record)
    return created.id


async def test_page_has_the_ids_of_the_named_streams_that_exist(node, log):
    found = await page(node, streams="t,t@0,t@1,t@2,other,missing,o-*", limit=1)
    first, second, other = [(await log.stream(name)).id for name in ("t@0", "t@1", "other")]
    assert found["ids"] == {"t": first, "t@0": first, "t@1": second, "other": other}


async def test_page_is_read_again_if_its_stream_is_replaced_meanwhile(node, log, monkeypatch):
    read, created = log_reads.read_log_page, []

    async def read_and_replace(*args: Any, **options: Any) -> Any:
        found = await read(*args, **options)
        if not created:
            created.append(await recreate(log, "new"))
        return found

    monkeypatch.setattr(log_reads, "read_log_page", read_and_replace)
    found = await page(node, streams="t")
    assert ([each["value"] for each in found["records"]], found["ids"]["t"]) == (["new"], *created)


async def test_long_poll_returns_when_the_ids_change(node, log):
    end = (await page(node, streams="t"))["next"]
    poll = asyncio.create_task(page(node, streams="t", after=end, wait_ms=60_000))
    await node.until(lambda: node.replica.reads.order.waiters)
    await log.delete_stream("t")
    assert (await asyncio.wait_for(poll, 30))["ids"] == {}


@pytest.mark.parametrize("on_gap", ["raise", "skip"])
@pytest.mark.parametrize("has_unread", [False, True])
@pytest.mark.parametrize("streams", ["t", "t@1", "o-*,t"])
async def test_tail_ends(log, streams: str, has_unread: bool, on_gap: str):
    tail = log.tail_log(streams, on_gap=on_gap)
    await anext(tail)
    if has_unread:
        await log.produce("t@1", "unread")
    await recreate(log, "new")
    with pytest.raises(UnknownStream) as raised:
        await anext(each async for each in tail if each.value != b"unread")
    successor = await log.stream("t@1" if streams == "t@1" else "t@0")
    assert (raised.value.code, raised.value.replaced_by) == ("stream_replaced", successor.id)


async def test_tail_ends_that_has_had_no_record_since_its_cursor(node, log):
    tail = log.tail_log("t", (await log.read_log_page("t")).cursor)
    waiting = asyncio.ensure_future(anext(tail))
    await node.until(lambda: node.replica.reads.order.waiters)
    await recreate(log, "new")
    with pytest.raises(UnknownStream):
        await waiting


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_read_ends_and_its_cursor_stays_valid(log, order: str):
    await log.produce("t@1", "older")
    cursor = (await log.read_log_page("t")).cursor
    pages = log.read_log_pages("t", order=order, page_records=1, on_gap="skip")
    await anext(pages)
    await recreate(log, "new")
    with pytest.raises(UnknownStream):
        await anext(pages)
    assert values(await log.read_log("t", cursor)) == ["new"]


async def test_tail_that_continues_a_read_has_its_ids(log):
    loaded = log.read_log_pages("t")
    cursor = (await anext(loaded)).cursor
    await loaded.aclose()
    await recreate(log, "new")
    continuing(loaded, tail := log.tail_log_pages("t", cursor))
    with pytest.raises(UnknownStream):
        await anext(tail)


async def test_consumer_ends_and_its_group_continues(log):
    async def consume_and_replace() -> None:
        async with log.consume_log("t", group="g") as consumer:
            async for record in consumer:
                assert record.value == b"old"
                await consumer.transact()
                await recreate(log, "new")

    with pytest.raises(UnknownStream):
        await consume_and_replace()
    async with log.consume_log("t", group="g", until_empty=True) as consumer:
        assert values([record async for record in consumer]) == ["new"]


async def test_pattern_continues(log):
    tail = log.tail_log("t*")
    await anext(tail)
    await recreate(log, "new")
    assert (await anext(tail)).value == b"new"
    await tail.aclose()


async def test_creation_growth_and_deletion_are_no_replacement(log):
    tail = log.tail_log("t,later")
    await anext(tail)
    await log.alter_stream("t", partitions=3)
    await log.produce("t@2", "grown")
    assert (await anext(tail)).value == b"grown"
    await log.delete_stream("t")
    await log.create_stream("later")
    await log.produce("later", "first")
    assert (await anext(tail)).value == b"first"
    await log.delete_stream("later")
    await log.create_stream("later")
    with pytest.raises(UnknownStream, match="later was replaced"):
        await anext(tail)


async def test_deletion_of_unread_records_is_still_a_gap(log):
    await log.produce("t@1", "unread")
    pages = log.read_log_pages("t", page_records=1)
    await anext(pages)
    await log.delete_stream("t")
    with pytest.raises(Gap):
        await anext(pages)


@pytest.mark.parametrize("streams", ["t", "t@1"])
async def test_first_page_may_come_from_a_node_without_ids(log, monkeypatch, streams: str):
    describe = handler.describe_page
    monkeypatch.setattr(handler, "describe_page", lambda *args: describe(*args[:2], UNSET, args[3]))
    tail = log.tail_log_pages(streams)
    assert (await anext(tail))._ids is None
    monkeypatch.undo()
    await recreate(log, "new")
    with pytest.raises(UnknownStream, match="replaced"):
        await anext(tail)


@asynccontextmanager
async def events(node: Any, accept: str, **query: Any) -> AsyncIterator[AsyncIterator[bytes]]:
    """Yield the lines of a streaming read, without those of heartbeats' data."""
    url, headers = node.url("/v1/log").with_query(query), {"Accept": accept}
    async with node.http.get(url, headers=headers) as response:
        yield (line async for line in response.content if b'"next"' not in line)


async def next_json(lines: AsyncIterator[bytes]) -> dict[str, Any]:
    while b"{" not in (line := await anext(lines)):
        assert line.strip() != b"id:", "a browser would start over"
    return json.loads(line.removeprefix(b"data: "))


@pytest.mark.parametrize("limit", [{}, {"limit": 100}], ids=["in a feed", "alone"])
@pytest.mark.parametrize("accept", [SSE, NDJSON])
async def test_events_end_with_an_error(node, log, accept: str, limit: dict[str, int]):
    async with (
        events(node, accept, streams="t", **limit) as named,
        events(node, accept, streams="t*", **limit) as matched,
    ):
        for lines in named, matched:
            assert (await next_json(lines))["value"] == "old"
        successor = await recreate(log, "new")
        error = await next_json(named)
        assert (error["code"], error["id"]) == ("stream_replaced", successor)
        assert not [line async for line in named if line.strip()]
        assert (await next_json(matched))["value"] == "new"


async def test_readers_of_one_feed_keep_their_own_ids(node, log):
    async with events(node, NDJSON, streams="t,other") as early:
        await next_json(early)
        await log.delete_stream("t")
        async with events(node, NDJSON, streams="t,other") as late:
            await log.produce("other", "both")
            for lines in early, late:
                assert (await next_json(lines))["value"] == "both"
            await log.create_stream("t")
            await log.produce("t", "first")
            assert (await next_json(early))["code"] == "stream_replaced"
            assert (await next_json(late))["value"] == "first"
            await recreate(log)
            assert (await next_json(late))["code"] == "stream_replaced"
