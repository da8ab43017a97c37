"""Reads of one stream that select by each record's timestamp: `from_time` and `to_time`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from itertools import product
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Client, InvalidRequest, OffsetTrimmed, Record
from cute_logger.client.api import reads
from cute_logger.commands.cli.reading import read as read_command
from cute_logger.commands.reading import time_range
from cute_logger.node.requests.reads import pages
from support.command import cute_here, start_cute

BASE = 1_769_000_000_000
RECORDS = "/v1/streams/rides/records"
SECONDS = [0, 1, 99, 2, 3, 10, 11, 4, 12, 20, 21, 22, 13, 23, 24, 10]
"""Times of the records by offset: one clock is ahead, and three records are late."""


def at(second: int) -> int:
    return BASE + 1000 * second


def offsets(records: Any) -> list[int]:
    return [record.offset for record in records]


@pytest.fixture
async def log(node, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr(reads, "_out_of_order", set())
    records = [
        Record(b"%d" % offset, b"k%d" % (offset % 2), timestamp=at(second))
        for offset, second in enumerate(SECONDS)
    ]
    async with AsyncClient(node.config.http_url) as client:
        for first in range(0, len(records), 2):
            await client.produce("rides", records[first : first + 2], create=True)
        yield client


@pytest.mark.parametrize("has_index", [False, True])
async def test_every_read_selects_by_each_records_time(node, log, has_index, caplog):
    if has_index:
        await log.create_index("rides", "by-key", "key")
        await node.until(lambda: node.replica.indexes.info("rides", "by-key").coverage == 1)
    bounds = [(10, 20), (None, 4), (22, None), (100, None), (20, 10)]
    for (since, until), key, order in product(bounds, [None, "k1"], ["asc", "desc"]):
        expected = [
            offset
            for offset, second in enumerate(SECONDS)
            if (since or 0) <= second < (until or 1000) and (key is None or offset % 2)
        ][:: 1 if order == "asc" else -1]
        options = {"from_time": since and at(since), "to_time": until and at(until)}
        options |= {"key": key, "order": order}
        assert offsets(await log.read("rides", **options)) == expected, options
        assert offsets(await log.read("rides", limit=2, **options)) == expected[:2], options
        found = [each async for each in log.read_iter("rides", page_records=1, **options)]
        assert offsets(found) == expected, options
    assert "out of order" not in caplog.text


async def test_sync_client_combines_times_with_offsets(node, log):
    def read() -> list[int]:
        since = datetime.fromtimestamp(at(10) / 1000, UTC)
        with Client(node.config.http_url) as client:
            return offsets(client.read_iter("rides", 6, 13, from_time=since, to_time=at(20)))

    assert await asyncio.to_thread(read) == [6, 8, 12]


async def test_page_scans_at_most_max_bytes_and_skips_the_older_part(node, log):
    page = await node.read("rides", to_time=at(0), max_bytes=1)
    assert (page["records"], page["next_offset"], page["why"]) == ([], 2, "filtered")
    page = await node.read("rides", to_time=at(0), max_bytes=1, order="desc")
    assert (page["records"], page["next_offset"], page["why"]) == ([], 14, "filtered")
    for order, end in (("asc", 16), ("desc", 0)):
        page = await node.read("rides", from_time=at(100), max_bytes=1, order=order)
        assert (page["records"], page["next_offset"]) == ([], end)


async def test_skipping_older_records_does_not_hide_a_trim(log):
    await log.trim("rides", 2)
    with pytest.raises(OffsetTrimmed):
        await log.read("rides", 0, from_time=at(20))


async def test_waiting_read_ignores_records_of_other_times(log):
    waiting = asyncio.create_task(log.read("rides", 16, from_time=at(50), wait_ms=60_000))
    for second in (49, 50):
        await log.produce("rides", "new", timestamp=at(second))
    assert offsets(await waiting) == [17]


async def test_open_reads_with_different_times_share_no_events(node, log):
    async def events(response: Any) -> AsyncIterator[int]:
        async for line in response.content:
            if (event := json.loads(line))["event"] == "record":
                yield event["offset"]

    def follow(query: str) -> Any:
        headers = {"Accept": "application/x-ndjson"}
        return node.http.get(node.url(f"{RECORDS}?{query}"), headers=headers)

    async with follow(f"to_time={at(1)}") as early, follow(f"from_time={at(99)}") as late:
        of_early, of_late = events(early), events(late)
        assert (await anext(of_early), await anext(of_late)) == (0, 2)
        for second in (0, 99, 0):
            await log.produce("rides", "new", timestamp=at(second))
        assert [await anext(of_early), await anext(of_early), await anext(of_late)] == [16, 18, 17]


async def test_invalid_times_and_stored_batches_are_refused(node, log):
    for query in ("from_time=soon", "to_time=1800000000"):
        problem = await node.refused("GET", f"{RECORDS}?{query}", "invalid_request")
        assert problem["field"] == query.partition("=")[0]
    headers = {"Accept": "application/vnd.cute.batch"}
    problem = await node.refused("GET", f"{RECORDS}?to_time=0", "invalid_request", headers=headers)
    assert problem["field"] == "to_time"
    with pytest.raises(InvalidRequest, match="may be seconds"):
        await log.read("rides", from_time=1_800_000_000)


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_range_of_offsets_by_time_warns_once_of_disorder(log, caplog, order):
    ordered = [Record(b"", timestamp=at(second)) for second in sorted(SECONDS)]
    await log.produce("sorted", ordered, create=True)
    for stream in ("sorted", "rides", "rides"):
        async for _ in log.read_iter(stream, order=order, timestamp=str(at(10))):
            pass
    (warning,) = [each for each in caplog.messages if "out of order" in each]
    assert "in rides" in warning
    assert "from_time=" in warning


async def test_range_by_time_has_a_late_record_at_the_streams_end(log):
    for second in (1, 5, 6, 7, 2):
        await log.produce("large", bytes(600_000), timestamp=at(second), create=True)
    assert offsets(await log.read("large", until=str(at(3)))) == [0, 4]


async def test_cute_read_searches_to_the_end_and_explains_a_long_search(node, log, monkeypatch):
    monkeypatch.setattr(time_range, "_LONG_SEARCH_BYTES", 1)
    words = ["--from", str(at(10)), "--to", str(at(20)), "--server", node.config.http_url]
    read = await cute_here("read", "rides", *words)
    assert read.stdout.split() == b"5 6 8 12 15".split()
    assert "rides is searched to its end" in read.stderr
    assert "`--to 2`" in read.stderr


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--key k0 --from -3", "10 12 14"),
        ("--key k0 --from -3 --reverse", "14 12 10"),
        ("--key k0 --from -3 --to -1", "10 12"),
        ("--key k0 --from -99 --to -6", "0 2"),
        ("--key absent --from -3", ""),
    ],
)
async def test_cute_read_counts_only_the_keys_records_from_the_end(node, log, words, expected):
    read = await cute_here("read", "rides", *words.split(), "--server", node.config.http_url)
    assert (read.code, read.stdout.split()) == (0, expected.encode().split())


@pytest.mark.real
async def test_cute_tail_counts_only_the_keys_records_and_then_follows(node, log):
    words = ("rides", "--key", "k0", "--from", "-3", "--server", node.config.http_url)
    tail = await start_cute("tail", *words)
    try:
        async with asyncio.timeout(60):
            assert await tail.stdout.readuntil(b"14\n") == b"10\n12\n14\n"
            await log.produce("rides", [Record(b"other", b"k1"), Record(b"new", b"k0")])
            assert await tail.stdout.readline() == b"new\n"
    finally:
        tail.kill()
        await tail.communicate()


async def test_cute_read_from_a_time_gets_stored_batches(node, log, monkeypatch):
    """The node would have to decode every record to filter it, although nearly all match."""
    decoded = []
    take_records = pages.take_records
    monkeypatch.setattr(
        pages,
        "take_records",
        lambda *args, **more: decoded.append(1) or take_records(*args, **more),
    )
    read = await cute_here("read", "rides", "--from", str(at(20)), "--server", node.config.http_url)
    assert (read.stdout.split(), decoded) == (b"2 9 10 11 13 14".split(), [])


@pytest.mark.real
@pytest.mark.beyond_sample
async def test_cute_tail_limits_the_search_that_its_default_implies(node, log):
    await log.produce("large", "old", key="k", create=True)
    for _ in range(3 * read_command.TAIL_PAGES_MAX):
        await log.produce("large", [bytes(reads.PAGE_BYTES // 8)] * 4, compression="zstd")
    await log.produce("large", "new", key="k")
    for flags, first in (((), b"new\n"), (("--from", "-10"), b"old\n")):
        words = ("large", "--key", "k", *flags, "--server", node.config.http_url)
        tail = await start_cute("tail", *words)
        try:
            assert await asyncio.wait_for(tail.stdout.readline(), 60) == first
        finally:
            tail.kill()
            _, told = await tail.communicate()
        assert (b"--from -10" in told) == (not flags)
