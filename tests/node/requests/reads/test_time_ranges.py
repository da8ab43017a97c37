"""Time ranges are exact for any order of timestamps, and read little data outside the range."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Gap, OffsetTrimmed, Record
from cute_logger.client.internal import partial_results
from cute_logger.client.record import known_ms
from cute_logger.replication.api import reads
from cute_logger.replication.api.batch_reads import BatchReads
from cute_logger.replication.streams.indexes import time_content
from cute_logger.replication.streams.search import time_skip
from cute_logger.replication.streams.search.reverse_reader import ReverseReader
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.indexes import time_blocks
from support.data_folders import flip
from support.extent import extent
from support.seeds import seeds

from ...conftest import Node

BASE = 1_769_000_000_000
YEAR = 365 * 86_400_000
COUNT = 6_000
SMALL = {"segment.bytes": "128KiB"}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (time_blocks, time_skip):
        monkeypatch.setattr(module, "BLOCK_BYTES", 4_000)
    monkeypatch.setattr(time_skip, "SAVED_FROM_BYTES", 0)
    monkeypatch.setattr(time_skip, "BUDGET_S", float("inf"))
    monkeypatch.setattr(time_skip, "NEWEST_BYTES", 500)


@pytest.fixture
async def log(node: Node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        yield client


@pytest.fixture
def touched(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """A set that collects the offsets that reads touch; each read is limited to 16 KiB."""
    offsets: set[int] = set()
    batches = BatchReads.batches

    async def noting(self: Any, stream: Any, offset: int, bytes_max: int) -> Any:
        found = await batches(self, stream, offset, min(bytes_max, 16 << 10))
        offsets.update(*(range(each.base_offset, each.next_offset) for each in found))
        return found

    monkeypatch.setattr(BatchReads, "batches", noting)
    descend = ReverseReader.next
    monkeypatch.setattr(ReverseReader, "next", lambda self, low, *_: descend(self, low, 16 << 10))
    return offsets


def ways(log: AsyncClient, size: int = 500) -> dict[str, Callable[..., Awaitable[list[Record]]]]:
    """Return every way to read a time range of the stream `s`."""

    async def read(**options: Any) -> list[Record]:
        return [each async for each in log.read_iter("s@0", page_records=size, **options)]

    async def search(items: Any = (), name: str = "s@0", **options: Any) -> list[Record]:
        pages = log.query_pages(name, items or [], limit=size, **options)
        return [each async for page in pages for each in page.records]

    async def of_topic(**options: Any) -> list[Record]:
        found = await search(name="s", partition="all", **options)
        return [each for each in found if each.stream in ("s", "s@0")]

    async def pattern(**options: Any) -> list[Record]:
        found = await log.read_log("s*", page_records=size, on_gap="skip", **options)
        return [each for each in found if each.stream in ("s", "s@0")]

    return {
        "read": read,
        "read of text": partial(read, contains="line"),
        "read with a filter": partial(read, where="header:app=shop"),
        "search": search,
        "search with a filter": partial(search, where="header:other!=x"),
        "search by index": partial(search, {"app": "shop"}),
        "search of all partitions": of_topic,
        "pattern": pattern,
    }


def line(timestamp: int | None, key: str = "k") -> Record:
    return Record("line" + 100 * "x", key, headers={"app": "shop"}, timestamp=timestamp)


async def fill(node: Node, log: AsyncClient) -> None:
    """Append a line per millisecond; every fiftieth comes from a clock that is ten years ahead."""
    await log.create_stream("s", SMALL)
    await log.create_index("s", "app", "header:app")
    await log.create_index("s", "keys", "key")
    for first in range(0, COUNT, 50):
        stamps = [BASE + 10 * YEAR, *range(BASE + first + 1, BASE + first + 50)]
        await log.produce("s", [*map(line, stamps)])
    for index in ("app", "keys"):
        await node.until(lambda: node.replica.indexes.info("s", index).coverage == 1)  # noqa: B023


def files(node: Node) -> list[Path]:
    return sorted(Path(node.config.data).glob("indexes/*/times/*.blocks"))


async def until_saved(node: Node) -> None:
    await node.until(lambda: len(files(node)) == len(node.replica.reads.find("s").segments) - 1)


MIDDLE = {"from_time": BASE + 3_001, "to_time": BASE + 3_050}


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_range_reads_little_besides_itself(node, log, touched, order) -> None:
    await fill(node, log)
    await ways(log)["read"](**MIDDLE, order=order)
    for name, way in {**ways(log), "key": partial(ways(log)["read"], key="k")}.items():
        touched.clear()
        found = await way(**MIDDLE, order=order)
        assert sorted(each.offset for each in found) == [*range(3_001, 3_050)], name
        assert len(touched) < COUNT / 8, name
    touched.clear()
    query = MIDDLE | {"order": order, "where": "app=shop"}
    page = await node.call("GET", "/v1/streams/s/counts", status=200, params=query)
    assert (page["counts"], page["cursor"]) == ([{"count": 49}], None)
    assert len(touched) < COUNT / 8


async def test_newest_of_imported_lines_come_without_reading_the_others(node, log, monkeypatch):
    monkeypatch.setattr(reads, "EXACT_BYTES_MAX", 0)
    await log.create_stream("s", SMALL)
    for first in range(0, COUNT, 50):
        await log.produce("s", [line(BASE + first + n) for n in range(50)])
    await log.produce("s", [line(None)] * 2)
    await node.restart()
    decoded: list[int] = []
    newest = Batch.newest_timestamp
    monkeypatch.setattr(Batch, "newest_timestamp", lambda self: decoded.append(1) or newest(self))
    options = {"from_time": BASE + COUNT - 100, "order": "desc", "limit": 3}
    for page in (await log.read_page("s", **options), await log.query_page("s", [], **options)):
        assert [each.offset for each in page.records] == [COUNT + 1, COUNT, COUNT - 1]
    assert len(decoded) < COUNT / 50 / 4  # the active segment's time index is built
    assert len(await ways(log)["read"](from_time="-1h", order="desc")) == 2


async def test_saved_blocks_are_used_after_a_restart_and_rebuilt_if_damaged(node, log, touched):
    await fill(node, log)
    read = partial(ways(log)["read"], **MIDDLE)
    await read()
    await until_saved(node)
    await node.restart()
    touched.clear()
    assert len(await read()) == 49
    assert len(touched) < COUNT / 4  # the active segment has no file

    saved = {path: path.read_bytes() for path in files(node)}
    *_, swapped, flipped, cut, last = saved
    swapped.write_bytes(saved[last])
    flip(flipped, len(saved[flipped]) - 20)
    cut.write_bytes(saved[cut][:-48])
    damaged = {path: path.read_bytes() for path in (swapped, flipped, cut)}
    await node.restart()
    assert len(await ways(log)["read"](to_time=BASE + COUNT)) == COUNT - COUNT // 50
    await node.until(lambda: all(path.read_bytes() != bad for path, bad in damaged.items()))


async def test_saved_blocks_are_removed_with_their_records(node, log) -> None:
    await fill(node, log)
    await log.read("s", **MIDDLE)
    await until_saved(node)
    before = len(files(node))
    await log.trim("s", 4_000)
    await until_saved(node)
    assert len(files(node)) < before
    with pytest.raises(OffsetTrimmed):
        await log.read("s", 0, **MIDDLE)
    await log.delete_stream("s")
    await node.until(lambda: not files(node))
    await log.produce("s", [line(BASE + 3_001)], create=True)
    assert len(await log.read("s", **MIDDLE)) == 1


async def test_skipping_leaves_no_trace_in_other_readers_of_a_pattern(node, log) -> None:
    for stream, timestamp in (("s", BASE + 9), ("s2", BASE), ("s2", BASE), ("s", BASE + 9)):
        await log.produce(stream, [line(timestamp)] * 50, create=True)
    query = {"streams": "s*", "to_time": BASE + 1, "limit": 1}
    after = (await node.call("GET", "/v1/log", status=200, params=query))["next"]
    rest = await node.call("GET", "/v1/log", status=200, params={"streams": "s*", "after": after})
    assert [each["stream"] for each in rest["records"]] == ["s2"] * 50 + ["s"] * 50


@pytest.mark.parametrize("order", ["asc", "desc"])
@pytest.mark.parametrize("removal", ["trim", "delete"])
async def test_pattern_reader_learns_of_records_removed_in_its_range(log, order, removal) -> None:
    for number in range(12):
        await log.produce("s" if number < 8 else "s2", [line(BASE + number)], create=True)
    pages = log.read_log_pages("s*", from_time=BASE, page_records=2, order=order)
    assert len((await anext(pages)).records) == 2
    await (log.trim("s", 6) if removal == "trim" else log.delete_stream("s"))
    with pytest.raises(Gap):
        _ = [page async for page in pages]


def some_stamps(random: Random, now: int) -> list[int | None]:
    last = known_ms(2**63 - 1)
    odd = [None, BASE + 10 * YEAR, BASE - 20 * YEAR, last, now - random.randrange(2_000)]
    share = random.choice([0, 0, 0, 0.05, 1])
    count = random.choice([1, 10, 60])
    return [random.choice(odd) if random.random() < share else now + n for n in range(count)]


@pytest.mark.parametrize("seed", seeds(extent(2, 40)))
async def test_ranges_agree_with_a_filter_of_all_records(start_node, monkeypatch, seed) -> None:
    random = Random(seed)
    monkeypatch.setattr(time_content, "BLOCKS_MAX", random.choice([8, 50_000]))
    monkeypatch.setattr(time_skip, "BUDGET_BYTES", random.choice([20_000, 1 << 28]))
    monkeypatch.setattr(reads, "EXACT_BYTES_MAX", 0)
    node = await start_node(
        compaction_period=50, compaction_bytes_per_s=1 << 30, cache_bytes=20_000
    )
    config: dict[str, Any] = {"segment.bytes": "16KiB"}
    if seed % 2:
        config |= {"cleanup.policy": "compact,delete", "min.cleanable.dirty.ratio": "0.1"}
    now, matched = BASE, 0
    async with AsyncClient(node.config.http_url) as log:
        partial_results(log).skips_gaps = True  # the retained part of each range is compared
        await log.create_stream("s", config, partitions=2)
        await log.create_index("s", "app", "header:app")
        for _ in range(8):
            codec = random.choice(["none", "none", "zstd", "lz4"])
            await log.alter_stream("s", {"compression.type": codec})
            for _ in range(15):
                stamps = some_stamps(random, now := now + 60)
                records = [line(each, f"k{random.randrange(900)}") for each in stamps]
                await log.produce(random.choice(["s@0", "s@0", "s@0", "s@1"]), records)
            if random.random() < 0.3:
                await log.trim("s@0", (await log.stream("s@0")).high_watermark // 4)
            if random.random() < 0.3:
                await node.restart()
            for name, way in ways(log, random.choice([20, 500])).items():
                # By default a read begins at the oldest record that a committed compaction keeps,
                # but a search finds older ones until this node has swapped the file.
                start = node.replica.reads.find("s").log_start_offset
                before = await ways(log)["read"](start=start)
                edges = [each.timestamp for each in before if each.timestamp < 2**62]
                since = random.choice(edges) + random.randrange(2)
                until = random.choice([since + 1, since + 100, random.choice(edges)])
                since, until = random.choice([(since, until)] * 3 + [(since, None), (None, until)])
                order, step = random.choice([("asc", 1), ("desc", -1)])
                found = await way(from_time=since, to_time=until, order=order)
                kept = {each.offset for each in await ways(log)["read"]()}  # compaction goes on
                times = range(since or 0, until or 2**63)
                wanted = [each.offset for each in before if each.timestamp in times]
                offsets = [each.offset for each in found][::step]
                assert set(offsets) <= set(wanted), (name, order, times)
                expected = [each for each in wanted if each in kept]
                assert [each for each in offsets if each in kept] == expected, (name, order, times)
                matched += len(offsets)
    assert matched > 100
