"""Filtered reads of the global order: the same results with and without indexes, and their cost."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record, TxAppend, TxCommit
from cute_logger.node.requests.reads import log_pages, pages
from cute_logger.node.requests.reads.scan_budget import ScanBudget
from cute_logger.replication.streams.search.searches import Searches
from support.background import until_settled
from support.seeds import seeds

from .test_global_order import COMPACTED, compact, page, paged, places

pytestmark = pytest.mark.slow

NOON = 1_800_000_000_000


@pytest.fixture
async def node(start_node) -> Any:
    """A node that reads most batches from its files, and compacts without delay."""
    return await start_node(cache_bytes=8000, compaction_period=100, compaction_bytes_per_s=1 << 30)


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        yield client


@pytest.fixture
def scanned(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The bytes that scans are charged for."""
    costs, charge = [], ScanBudget.charge
    monkeypatch.setattr(ScanBudget, "charge", lambda self, n: (costs.append(n), charge(self, n)))
    return costs


def event(key: str, user: object, timestamp: int = NOON) -> Record:
    value = json.dumps({"user": user, "pad": "." * 100})
    return Record(value.encode(), key.encode(), timestamp=timestamp)


async def add_indexes(node: Any, log: AsyncClient, names: list[str], kind: str = "btree") -> None:
    for name in names:
        await log.create_index(name, "by-key", "key", kind=kind)
        await log.create_index(name, "by-user", "value:/user", kind=kind)
    await until_settled(node.replica, *[name.removesuffix("@0") for name in names])


def random_filter(rng: random.Random) -> tuple[dict[str, Any], Callable[[dict[str, Any]], bool]]:
    """Return the parameters of a filter, and the test that a record of a response must pass."""
    key, user, since = f"k{rng.randrange(40)}", f"u{rng.randrange(9)}", NOON + rng.randrange(900)
    term = f'"{user}"'
    return rng.choice(
        [
            ({"key": key}, lambda each: each["key"] == key),
            ({"where": f"user={user}"}, lambda each: term in each["value"]),
            ({"where": f"user!={user}"}, lambda each: term not in each["value"]),
            ({"contains": user}, lambda each: term in each["value"]),
            ({"key": key, "contains": user}, lambda r: r["key"] == key and term in r["value"]),
            ({"to_time": since}, lambda each: each["timestamp"] < since),
        ]
    )


@pytest.mark.parametrize("seed", seeds(2))
async def test_filtered_pages_have_the_matches_of_an_unfiltered_read(node, log, monkeypatch, seed):
    rng, names = random.Random(seed), ["o-t@0", "o-t@1", "o-t@2", "o-state"]
    await log.create_stream("o-t", {"segment.bytes": "16KiB"}, partitions=3)
    await log.create_stream("o-state", COMPACTED)

    def records() -> list[Record]:
        return [
            event(f"k{rng.randrange(40)}", f"u{rng.randrange(9)}", NOON + rng.randrange(900))
            for _ in range(rng.choice([1, 1, 3, 25]))
        ]

    async def write(count: int) -> None:
        for _ in range(count):
            some = rng.choices(names, k=rng.randint(1, 4))
            await log.transact([TxAppend(name, records()) for name in some])

    async def compare(filters: int) -> None:
        every = await paged(node, limit=100_000, within="")
        for _ in range(filters):
            query, accepts = random_filter(rng)
            after, until = sorted(rng.sample(range(every[-1]["index"] + 9), 2))
            if rng.random() < 0.5:
                after, until = 0, every[-1]["index"]
            wanted = [each for each in every if after < each["index"] <= until and accepts(each)]
            query |= {"after": after, "until": until, "within": ""}
            for _ in range(2):  # the second reader may find what the first has left in the caches
                query |= {"limit": rng.choice([10, 60, 900]), "max_bytes": 8000 << rng.randrange(7)}
                assert await paged(node, **query) == wanted, query
                assert await paged(node, order="desc", **query) == wanted[::-1], query

    await write(30)
    await compare(2)
    await add_indexes(node, log, names[1:], "bloom")
    await add_indexes(node, log, names[:1])
    await compact(node, log)
    await log.alter_stream("o-state", COMPACTED)  # no further pass may change what is compared
    await log.trim("o-t@1", 37)
    await write(10)
    await compare(5)
    monkeypatch.setattr(log_pages, "ENTRY_BYTES_MAX", 3000)
    await compare(1)


@pytest.mark.parametrize("partitions", [4, 24])
async def test_rare_match_in_an_indexed_topic_takes_one_page(node, log, scanned, partitions):
    names = [f"o-t@{number}" for number in range(partitions)]
    await log.create_stream("o-t", partitions=partitions)
    common = [event(f"k{number}", "common") for number in range(1200 // partitions)]
    for name in names[2], names[0], names[2]:
        await log.transact([TxAppend(each, common) for each in names])
        await log.produce(name, event("rare", "rare"))
    await add_indexes(node, log, names)
    for query in {"key": "rare"}, {"where": "user=rare"}:
        for order in "asc", "desc":
            scanned.clear()
            found = await page(node, order=order, max_bytes=2000, **query)
            assert [each["stream"] for each in found["records"]] == [names[2], names[0], names[2]]
            assert not found["more"]
            assert sum(scanned) < 1000


@pytest.mark.parametrize("order", ["asc", "desc"])
@pytest.mark.parametrize("text", ["absent", "common"])
async def test_consecutive_pages_scan_each_record_once(node, log, scanned, order, text):
    await log.create_stream("o-t", partitions=8)
    for _ in range(25):
        await log.transact([TxAppend(f"o-t@{n}", [event("k", "common")] * 5) for n in range(8)])
    await page(node, contains=text, max_bytes=8 << 20, limit=100_000)
    whole = sum(scanned)
    scanned.clear()
    assert (await page(node, contains=text, order=order, max_bytes=20_000))["more"]
    assert sum(scanned) < 35_000
    scanned.clear()
    await paged(node, contains=text, order=order, max_bytes=20_000)
    assert sum(scanned) < 1.2 * whole


async def test_page_reports_no_type_mismatch_beyond_its_range(node, log):
    await log.create_stream("o-t", partitions=2)
    first, _, last = [await log.produce("o-t@1", event("k", user)) for user in (7, "7", 7)]
    for names in [], ["o-t@0", "o-t@1"]:
        await add_indexes(node, log, names)
        query = {"where": 'user="7"'}
        assert "type_mismatches" in await page(node, **query)
        query |= {"after": first.index, "until": last.index - 1}
        for order in "asc", "desc":
            found = await page(node, order=order, **query)
            assert len(found["records"]) == 1
            assert "type_mismatches" not in found


async def test_page_is_not_continued_once_an_index_has_changed_a_name(node, log):
    await log.create_stream("o-t")
    first = await log.produce("o-t", event("other", "a"))
    for _ in range(3):
        await log.produce("o-t", event("a", "other"))
    await log.produce("o-t", event("other", "a"))
    assert (await page(node, where="user=a", limit=1))["next"] == first.index
    await log.create_index("o-t", "user", "key")
    found = await paged(node, where="user=a", after=first.index)
    assert [offset for _, _, offset in places(found)] == [1, 2, 3]


async def test_group_is_asked_again_for_records_that_were_read_ahead(node, log):
    await log.create_stream("o-t")
    for number in range(9):
        await log.produce("o-t", str(number))
    first = await page(node, group="g", limit=2)
    await log.transact(commits=[TxCommit("g", "o-t", 6)])
    rest = await paged(node, group="g", after=first["next"])
    assert [each["value"] for each in rest] == ["6", "7", "8"]


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_tiny_streams_are_scanned_without_a_search_for_each(start_node, monkeypatch, order):
    node = await start_node()
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("o-t", partitions=8)
        for number in range(24):
            users = ["a", "b", 7, "a"][: 1 + number % 4]
            await log.produce(f"o-t@{number % 8}", [event("k", user) for user in users])
    every = await paged(node, order=order)
    monkeypatch.delattr(Searches, "build_search")
    for limit in 1, 4, 1000:
        found = await paged(node, where="user=a", order=order, limit=limit)
        assert found == [each for each in every if '"a"' in each["value"]]
    assert "type_mismatches" in await page(node, where='user="7"', order=order)


async def test_slow_page_of_many_batches_ends_before_its_reader_asks_again(node, log, monkeypatch):
    await log.create_stream("o-t", partitions=2)
    for _ in range(15):
        await log.transact([TxAppend(f"o-t@{number % 2}", "x") for number in range(100)])
    every = await page(node, limit=10_000)
    assert not every["more"]
    monkeypatch.setattr(pages, "SEARCH_S", 0)
    assert len((await page(node, limit=900))["records"]) == 900
    assert (await page(node, limit=10_000))["more"]
    assert await paged(node, limit=10_000) == every["records"]
