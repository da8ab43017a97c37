"""Reads by key use the key index automatically, and return the same results as without it."""

from __future__ import annotations

import asyncio
import logging
from unittest.mock import Mock

import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    OffsetTrimmed,
    Record,
    Unchanged,
    UnknownKey,
)
from cute_logger.replication.engine.guards import Guard, Verdict
from cute_logger.replication.runtime import mapped_reads
from cute_logger.replication.streams.search import scan
from support.background import until_settled

COUNT = 1_200
MINE = list(range(7, COUNT, 100))


async def filled(log: AsyncClient) -> None:
    await log.create_stream("s")
    for first in range(0, COUNT, 60):
        numbers = range(first, first + 60)
        await log.produce("s", [Record(b"x" * 100, b"k%d" % (number % 100)) for number in numbers])


async def indexed(node, log: AsyncClient) -> None:
    await log.create_index("s", "by-key", "key")
    await until_settled(node.replica, "s")


async def all_pages(node, **query: object) -> list[int]:
    offsets: list[int] = []
    while True:
        page = await node.read("s", key="k7", **query)
        offsets += [record["offset"] for record in page["records"]]
        if page.get("why") in ("until", "start_of_log", "end_of_log"):
            return offsets
        query["offset"] = page["next_offset"]


async def test_pages_are_the_same_with_an_index_and_scan_nothing(node, monkeypatch) -> None:
    async def check() -> None:
        for size in ({}, {"limit": 5}, {"max_bytes": 5_000}):
            assert await all_pages(node, **size) == MINE
            assert await all_pages(node, order="desc", **size) == MINE[::-1]
            assert await all_pages(node, offset=107, until=507, **size) == MINE[1:5]
            assert (
                await all_pages(node, order="desc", offset=507, until=107, **size) == MINE[4:0:-1]
            )

    async with AsyncClient([node.config.http_url]) as log:
        await filled(log)
        await check()
        await indexed(node, log)
        monkeypatch.delattr(scan, "matches")
        await check()
        page = await node.read("s", key="k7", max_bytes=1_500)
        assert (len(page["records"]), page["next_offset"]) == (len(MINE), COUNT)
        assert (await node.read("s", key="nobody"))["why"] == "filtered"
        assert (await log.get("s", "k7", as_of=1_000)).offset == 907
        await log.trim("s", 500)
        assert [each.offset for each in await log.read("s", key="k7")] == MINE[5:]
        assert await all_pages(node, order="desc") == MINE[:4:-1]
        with pytest.raises(OffsetTrimmed):
            await log.read("s", 0, key="k7")


async def test_indexed_read_continues_waiting_for_its_key(node) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await filled(log)
        await indexed(node, log)
        waiting = asyncio.create_task(node.read("s", key="new", wait_ms=60_000))
        await node.until(lambda: bool(node.context.polls))
        await log.produce("s", "other", key="k7")
        await log.produce("s", "mine", key="new")
        assert [each["value"] for each in (await waiting)["records"]] == ["mine"]
        tail = log.tail("s", 0, key="k7")
        assert [(await anext(tail)).offset for _ in range(len(MINE) + 1)] == [*MINE, COUNT]
        await tail.aclose()


@pytest.mark.parametrize(
    ("way", "has_index"), [("read", False), ("get", False), ("Unchanged", False), ("read", True)]
)
async def test_key_lookup_without_an_index_warns_once(node, caplog, way, has_index) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await filled(log)
        if has_index:
            await log.create_index("s", "by-key", "key")
        await log.read("s", COUNT - 10, key="k7")
        await log.produce("s", "v", only_if=Unchanged("new", COUNT - 10))
        assert "by key" not in caplog.text, "a few records are no scan to speak of"
        for number in range(2):
            if way == "read":
                await log.read("s", key="k7")
            elif way == "get":
                await log.get("s", "k7")
            else:
                await log.produce("s", "v", only_if=Unchanged(f"new{number}", -1))
    told = [each for each in caplog.records if "by key" in each.message]
    assert [(each.levelno, each.remedy) for each in told] == (
        [] if has_index else [(logging.WARNING, "cute index create s by-key key")]
    )


async def test_condition_needs_a_task_only_if_it_cannot_be_checked_immediately(
    node, monkeypatch
) -> None:
    monkeypatch.setattr(mapped_reads, "page_faults", lambda: 0)
    async with AsyncClient([node.config.http_url]) as log:
        await filled(log)
        await indexed(node, log)
        in_task = Mock(wraps=node.replica.writes.call_if)
        monkeypatch.setattr(node.replica.writes, "call_if", in_task)
        await log.produce("s", "v", key="k7", only_if=Unchanged("k7", MINE[-1]))
        assert in_task.call_count == 0
        with pytest.raises(ConditionFailed):
            await log.produce("s", "v", key="k7", only_if=Unchanged("k7", MINE[-1]))
        assert in_task.call_count == 1

        check, first = Guard.check, [Verdict.RECHECK]
        monkeypatch.setattr(Guard, "check", lambda *a: first.pop() if first else check(*a))
        receipt = await log.produce("s", "v", key="k7", only_if=Unchanged("k7", COUNT))
        assert (receipt.first_offset, in_task.call_count) == (COUNT + 1, 2)


async def test_entries_of_compacted_records_cost_no_pages(node, monkeypatch) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("s", {"cleanup.policy": "compact", "min.compaction.lag.ms": "1d"})
        await indexed(node, log)
        await log.produce("s", [Record(b"v", b"k7")] * 2_000)
        await node.until(lambda: not node.replica.indexes.info("s", "by-key").lag)
        assert len(await log.read("s", key="k7", limit=2_000)) == 2_000
        await log.alter_stream("s", {"min.compaction.lag.ms": 0, "max.compaction.lag.ms": 100})
        stream = node.replica.reads.find("s")
        await node.until(lambda: stream.cleaned_until == 2_000 and node.replica.reads.swaps > 0)
        page = await node.read("s", key="k7", offset=0, limit=10)
        assert [record["offset"] for record in page["records"]] == [1_999]
        first = await anext(log.query_pages("s", {"by-key": "k7"}, limit=1))
        assert [record.offset for record in first.records] == [1_999]
        pages = [page async for page in log.search_pages("s", "by-key", prefix="k", limit=1)]
        assert [record.offset for page in pages for record in page.records] == [1_999]
        assert len(pages) <= 2
        jobs = Mock(wraps=node.replica.reads.run_together)
        monkeypatch.setattr(node.replica.reads, "run_together", jobs)
        with pytest.raises(ConditionFailed) as caught:
            await log.produce("s", "v", key="k7", only_if=Unchanged("k7", -1))
        assert caught.value.actual == 1_999
        with pytest.raises(UnknownKey):
            await log.get("s", "k7", as_of=1_998)
        assert jobs.call_count < 10
