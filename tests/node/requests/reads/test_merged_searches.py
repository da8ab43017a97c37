"""A search of a topic gives what one of a plain stream with the same commits gives."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Gap,
    InvalidRequest,
    OffsetTrimmed,
    Record,
    TxAppend,
)
from cute_logger.client.models.indexes import SearchPage
from cute_logger.node.http.handlers import search as handlers
from cute_logger.replication import levels
from cute_logger.replication.streams.global_order import search_merge
from cute_logger.replication.streams.global_order.partition_searches import PartitionSearch
from cute_logger.replication.streams.search.scan import Scan
from support.background import until_settled
from support.seeds import seeds

from .test_global_order import COMPACTED, compact

pytestmark = pytest.mark.slow

BASE = 1_769_000_000_000
INDEXES = {"user": "value:/user", "price": "value:/price", "tag": "value:/tags/*"}

PageAt = Callable[..., Awaitable[SearchPage]]


@pytest.fixture
async def node(start_node) -> Any:
    """A node that reads most batches from its files, and compacts without delay."""
    return await start_node(cache_bytes=8000, compaction_period=100, compaction_bytes_per_s=1 << 30)


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    await node.until(lambda: node.replica.status.feature_level >= levels.ONE_LOG)
    async with AsyncClient(node.config.http_url) as client:
        yield client


class Twins:
    """The streams `plain` and `topic`, which get the same records in the same order."""

    def __init__(self, log: AsyncClient, random: Random) -> None:
        self.log = log
        self.random = random
        self.count = 1
        self.homes: list[int] = []
        """The partition of each record, by its number."""

    async def create(self, count: int) -> None:
        for name, partitions in ("plain", 1), ("topic", count):
            await self.log.create_stream(name, partitions=partitions)
            for index, on in INDEXES.items():
                await self.log.create_index(name, index, on)
        self.count = count

    async def grow(self) -> None:
        self.count += 2
        await self.log.alter_stream("topic", partitions=self.count)

    async def write(self, commits: int) -> None:
        random = self.random
        for _ in range(commits):
            homes = random.sample(range(self.count), min(self.count, random.choice([1, 1, 3])))
            batches = [[self._record(at) for _ in range(random.choice([1, 1, 6]))] for at in homes]
            appends = [
                TxAppend(f"topic@{at}", each) for at, each in zip(homes, batches, strict=True)
            ]
            records = [record for batch in batches for record in batch]
            await self.log.transact([*appends, TxAppend("plain", records)])

    def _record(self, home: int) -> Record:
        random, number = self.random, len(self.homes)
        self.homes.append(home)
        value = {
            "n": number,
            "user": random.choice(["ann", "ann", "anna", "bob"]),
            "price": random.randrange(8),
            "tags": random.sample(["a", "ab", "b", "c"], random.randrange(3)),
            "level": random.choice(["info", "info", "error"]),
        }
        return Record.with_json(value, timestamp=BASE + random.randrange(1000))

    async def trim(self, count: int) -> None:
        """Remove the first `count` records."""
        await self.log.trim("plain", count)
        for home in range(self.count):
            await self.log.trim(f"topic@{home}", self.homes[:count].count(home))

    def numbers(self, records: list[Record]) -> list[int]:
        found = [each.json()["n"] for each in records]
        for number, record in zip(found, records, strict=True):
            home = self.homes[number]
            if record.stream is not None:
                offset = self.homes[:number].count(home)
                assert (record.stream, record.offset) == (f"topic@{home}", offset)
        return found

    def some_search(self) -> Callable[..., Awaitable[SearchPage]]:
        """Return a call that takes a stream's name, `limit` and `cursor`."""
        random = self.random
        options: dict[str, Any] = {"order": random.choice(["asc", "desc"])}
        options |= random.choice(
            [
                {},
                {},
                {"where": "price>2"},
                {"level": "error"},
                {"excludes": "BOB", "ignore_case": 1},
            ]
        )
        if random.random() < 0.6:
            options |= random.choice(
                [
                    {"index": "user", "eq": "ann"},
                    {"index": "price", "eq": 3},
                    {"index": "tag", "eq": "b"},
                    {"index": "user", "prefix": "an"},
                    {"index": "tag", "ge": "a"},
                    {"index": "price", "ge": 2, "lt": 7},
                    {"index": "price", "lt": 0},
                ]
            )
            return partial(self.log.search_page, **options)
        items = random.choice(
            [[[]], [{"user": "bob"}], [{"user": "ann", "tag": "a"}, {"price": 1}]]
        )
        if random.random() < 0.4:
            start = BASE + random.randrange(900)
            options |= {"from_time": start, "to_time": start + random.choice([50, 600])}
        return lambda name, **page: self.log.query_page(name, *items, **options, **page)


async def pages_from(page_at: PageAt, cursor: str | None = None) -> list[SearchPage]:
    pages = [await page_at(cursor=cursor)]
    while pages[-1].cursor is not None:
        pages.append(await page_at(cursor=pages[-1].cursor))
        assert pages[-1].cursor != pages[-2].cursor
    return pages


async def records_from(page_at: PageAt, cursor: str | None = None) -> list[Record]:
    return [record for page in await pages_from(page_at, cursor) for record in page.records]


@pytest.mark.parametrize("scarce", ["nothing", "scans", "memory"])
@pytest.mark.parametrize("seed", seeds(1))
async def test_topic_equals_plain_stream(node, log, monkeypatch, seed: int, scarce: str) -> None:
    if scarce == "scans":
        monkeypatch.setattr(search_merge, "SCAN_BYTES", 1)
    elif scarce == "memory":
        monkeypatch.setattr(search_merge, "HELD_BYTES_MAX", 0)
        monkeypatch.setattr(handlers, "PAGE_BYTES_MAX", 400)
    random = Random(f"{seed} {scarce}")
    twins = Twins(log, random)
    await twins.create(3)
    await twins.write(15)
    await twins.grow()
    await log.drop_index("topic@1", random.choice([*INDEXES]))
    await twins.write(15)
    if random.random() < 0.5:
        await until_settled(node.replica, "topic", "topic@2")
    for _ in range(15):
        search, limit = twins.some_search(), random.choice([2, 5, 11, 500])
        wanted = twins.numbers(await records_from(partial(search, "plain")))
        found = await records_from(partial(search, "topic", limit=limit))
        assert twins.numbers(found) == wanted
        assert all(each.stream for each in found)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("seed", seeds(1))
async def test_cursor_survives_growth_appends_and_trims(log, seed: int, count: int) -> None:
    twins = Twins(log, Random(seed))
    await twins.create(count)
    await twins.write(20)
    begun = []
    while len(begun) < 15:
        search, limit = twins.some_search(), twins.random.choice([1, 4, 9])
        plain, topic = [await search(name, limit=limit) for name in ("plain", "topic")]
        assert twins.numbers(topic.records) == twins.numbers(plain.records)
        if plain.cursor and topic.cursor:
            begun.append((search, plain.cursor, topic.cursor))
    await twins.grow()
    await twins.write(10)
    await twins.trim(twins.random.choice([0, 7, 30]))
    for search, *cursors in begun:
        results: list[object] = []
        for name, cursor in zip(("plain", "topic"), cursors, strict=True):
            try:
                rest = await records_from(partial(search, name, limit=20), cursor)
                results.append(twins.numbers(rest))
            except Gap:
                results.append(Gap)
        assert results[1] == results[0]


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_cursor_survives_compaction(node, log, order: str) -> None:
    await log.create_stream("o-state", COMPACTED, partitions=2)
    await log.create_index("o-state", "kind", "header:kind")
    for number in range(60):
        key = f"k{number}" if number % 5 == 0 else f"same{number % 2}"
        record = Record(b"%03d" % number * 300, key, {"kind": "ab"[number % 3 == 0]})
        await log.produce(f"o-state@{number % 2}", [record])
    begun = []
    for terms in {"eq": "a"}, {"ge": "a"}:
        page_at = partial(log.search_page, "o-state", "kind", order=order, **terms)
        begun.append((page_at, await pages_from(partial(page_at, limit=4))))
    await compact(node, log)
    await node.until(lambda: node.replica.reads.find("o-state@1").cleaned_until > 0)
    await compact(node, log)
    kept = {each.value for each in await log.read("o-state")}
    assert len(kept) < 50
    for page_at, pages in begun:
        for number, page in enumerate(pages[:-1], 1):
            later = [record for each in pages[number:] for record in each.records]
            found = await records_from(partial(page_at, limit=9), page.cursor)
            assert found == [each for each in later if each.value in kept]


async def test_cursor_is_small_and_belongs_to_its_topic(cluster) -> None:
    leader, follower, _ = cluster
    async with AsyncClient(leader.config.http_url) as log:

        async def create() -> None:
            await log.create_stream("wide", partitions=64)
            await log.create_index("wide", "all", "header:all")
            records = [[Record(str(n), headers={"all": "x"})] for n in range(64)]
            await log.transact([TxAppend(f"wide@{63 - n}", records[n]) for n in range(64)])

        await create()
        path = "/v1/streams/wide/search?index=all&eq=x&limit=32"
        first = await leader.call("GET", path, status=200)
        more = f"&cursor={first['cursor']}"
        second = await follower.call("GET", path + more, status=200)
        assert len(first["cursor"]) < 64
        assert (first["stream"], second["cursor"]) == ("wide", None)
        found = [(each["stream"], each["value"]) for each in first["records"] + second["records"]]
        assert found == [(f"wide@{63 - n}", str(n)) for n in range(64)]
        for other in path.replace("wide", "wide@0"), f"{path}&partition=0", f"{path}&order=desc":
            problem = await leader.refused("GET", other + more, "invalid_request")
            assert "another search" in problem["detail"]
        await log.delete_stream("wide")
        await create()
        with pytest.raises(InvalidRequest, match="recreated"):
            await log.search_page("wide", "all", eq="x", cursor=first["cursor"])


async def test_page_reads_little_more_than_its_records(log, monkeypatch) -> None:
    await log.create_stream("wide", partitions=32)
    await log.create_index("wide", "n", "value:/n")
    for turn in range(2):
        batch = [Record.with_json({"n": 1 + (n + turn) % 2}) for n in range(50)]
        await log.transact([TxAppend(f"wide@{at}", batch) for at in range(32)])
    await log.produce("wide@7", [Record.with_json({"n": 1})] * 5)
    sizes: list[int] = []
    finish_step = PartitionSearch._finish_step

    async def counting(self, page, *more) -> None:
        sizes.append(len(page.records))
        await finish_step(self, page, *more)

    monkeypatch.setattr(PartitionSearch, "_finish_step", counting)
    newest = await log.search_page("wide", "n", eq=1, order="desc", limit=4)
    assert [each.stream for each in newest.records] == ["wide@7"] * 4
    assert len(sizes) < 8
    sizes.clear()
    assert len((await log.search_page("wide", "n", ge=0, limit=100)).records) == 100
    assert sum(sizes) < 400


async def test_scan_without_matches_reads_each_record_about_once(log, monkeypatch) -> None:
    monkeypatch.setattr(search_merge, "SCAN_BYTES", 40_000)
    await log.create_stream("logs", partitions=4)
    for _ in range(50):
        await log.transact([TxAppend(f"logs@{at}", "x" * 1000) for at in range(4)])
    scanned, step = 0, Scan._step

    async def counting(self, offsets, page) -> range:
        nonlocal scanned
        rest = await step(self, offsets, page)
        scanned += len(offsets) - len(rest)
        return rest

    monkeypatch.setattr(Scan, "_step", counting)
    pages = await pages_from(partial(log.query_page, "logs", contains="y"))
    assert 4 < len(pages) < 10
    assert 200 <= scanned < 300


async def test_newest_matches_are_incomplete_once_they_pass_a_trim(node, log) -> None:
    await log.create_stream("logs", partitions=2)
    for number in range(10):
        await log.produce(f"logs@{number % 2}", [Record(str(number), timestamp=BASE + number)])
    await log.trim("logs@1", 3)  # the records 1, 3 and 5
    newest = partial(log.query, "logs", [], order="desc", from_time=BASE)
    assert [each.value for each in (await newest(limit=4)).records] == [b"9", b"8", b"7", b"6"]
    with pytest.raises(Gap, match="logs@1"):
        await newest(limit=5)
    body = {"any": [[]], "order": "desc", "from_time": BASE, "limit": 4}
    await node.call("POST", "/v1/streams/logs/search", status=200, json=body)
    await node.refused(
        "POST", "/v1/streams/logs/search", "offset_trimmed", json=body | {"limit": 5}
    )


async def test_query_of_all_records_fails_for_a_trim_ahead_of_it(log) -> None:
    await log.create_stream("logs", partitions=2)
    for number in range(8):
        await log.produce(f"logs@{number % 2}", str(number))
    page_at = partial(log.query_page, "logs", [], after=-1, limit=4)
    cursor = (await page_at()).cursor
    await log.trim("logs@1", 2)
    assert len((await page_at(cursor=cursor)).records) == 4
    with pytest.raises(OffsetTrimmed):
        await page_at()
    await log.trim("logs@1", 3)
    with pytest.raises(OffsetTrimmed):
        await page_at(cursor=cursor)


async def test_query_after_an_offset_continues_when_its_stream_grows(log) -> None:
    await log.create_stream("logs")
    await log.produce("logs", [Record(each) for each in "abcd"])
    page_at = partial(log.query_page, "logs", [], after=0, limit=1)
    cursor = (await page_at()).cursor
    await log.alter_stream("logs", partitions=2)
    await log.produce("logs@1", "later")
    found = [(each.stream, each.value) for each in await records_from(page_at, cursor)]
    assert found == [("logs@0", b"c"), ("logs@0", b"d")]


async def test_each_partition_is_checked_for_other_types(node, log) -> None:
    await log.create_stream("logs", partitions=3)
    await log.create_index("logs", "status", "value:/status")
    for at, status in enumerate([200, "404", 500]):
        await log.produce(f"logs@{at}", json.dumps({"status": status}))
    with pytest.raises(InvalidRequest, match="numbers that are stored as text"):
        await log.search_page("logs", "status", ge=0, limit=1)
    for terms in "eq=500", "ge=450":
        path = f"/v1/streams/logs/search?index=status&type=text&{terms}"
        assert len((await node.call("GET", path, status=200))["type_mismatches"]) == 1
