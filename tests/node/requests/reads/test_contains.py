"""`contains=` on reads, tails, the global order and searches: HTTP, Python and `cute`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import product
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiokafka import AIOKafkaProducer

from cute_logger.client import AsyncClient, Client, Record
from cute_logger.node.requests.reads import pages
from cute_logger.replication.api import scan_slots
from cute_logger.replication.api.reads import Reads
from cute_logger.replication.streams.search import scan
from support.command import cute_here, start_cute

from ...http.test_compaction import compacted

BASE = 1_769_000_000_000
RECORDS = "/v1/streams/logs/records"
USERS = ["Müller", "Meier", "MÜLLER", "Schulz", "Meier"]
COUNT = 40


def line(number: int) -> Record:
    value = json.dumps({"n": number, "user": USERS[number % 5]}, ensure_ascii=number % 3 > 0)
    return Record(value, f"Müller{number % 2}", {"by": "Müller"}, BASE + number)


def numbers(records: Any) -> list[int]:
    return [record.json()["n"] for record in records]


def matching(ignore_case: bool = False) -> list[int]:
    return [number for number in range(COUNT) if number % 5 in (0, 2 * ignore_case)]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        await client.create_stream("logs", {"compression.type": "zstd"})
        for first in range(0, COUNT, 8):
            await client.produce("logs", [*map(line, range(first, first + 8))])
        yield client


async def check_every_read(log: AsyncClient) -> None:
    await log.create_index("logs", "k", "key")
    for ignore_case, (order, step) in product([True, False], [("asc", 1), ("desc", -1)]):
        options = {"contains": "Müller", "ignore_case": ignore_case, "order": order}
        wanted = matching(ignore_case)[::step]
        odd, late = [n for n in wanted if n % 2], [n for n in wanted if 7 <= n < 31]
        times = {"from_time": BASE + 7, "to_time": BASE + 31}
        assert numbers(await log.read("logs", **options)) == wanted
        assert numbers(await log.read("logs", limit=3, **options)) == wanted[:3]
        assert numbers(await log.read("logs", key="Müller1", limit=2, **options)) == odd[:2]
        assert numbers(await log.read("logs", **times, **options)) == late
        pages = log.read_iter("logs", 7, 31, page_records=2, page_bytes=1, **options)
        assert numbers([each async for each in pages]) == late
        assert numbers(await log.read_log("lo*", page_records=2, **options)) == wanted
        assert numbers(await log.read_log("lo*", key="Müller1", **options)) == odd
        assert numbers(await log.read_log("lo*", **times, **options)) == late
        assert numbers((await log.query("logs", **times, **options)).records) == late
        assert numbers((await log.query("logs", {"k": "Müller1"}, **options)).records) == odd
        found = log.search("logs", "k", prefix="Müller1", limit=7, **options)
        assert numbers([each async for each in found]) == odd


async def test_every_read_filters_by_text(log) -> None:
    assert numbers(await log.read("logs", contains="Müller", key="Müller1")) == [5, 15, 25, 35]
    await check_every_read(log)


async def test_time_range_is_located_without_the_filter(log) -> None:
    options = {"contains": "Schulz", "timestamp": BASE + 4, "until": "2026-01-21T12:53:20.019Z"}
    assert numbers(await log.read("logs", **options)) == [8, 13, 18]
    assert numbers(await log.read("logs", order="desc", **options)) == [18, 13, 8]


@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_page_is_bounded_and_says_that_there_is_more(node, log, order: str) -> None:
    pages, position = [], {}
    while not pages or pages[-1]["more"]:
        pages.append(await node.read("logs", contains="no", max_bytes=1, order=order, **position))
        position = {"offset": pages[-1]["next_offset"]}
    assert [(page["records"], page["why"]) for page in pages] == [([], "filtered")] * 5
    assert "more" not in await node.read("logs")
    page = await log.read_log_page("logs", contains="no", max_bytes=1, order=order)
    assert (page.records, page.more) == ([], True)


async def test_search_pauses_only_while_a_write_is_in_flight(node, log, monkeypatch) -> None:
    pauses, give_way = [], Reads.yield_to_writes

    async def counted(reads: Reads) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "sleep", AsyncMock(side_effect=pauses.append))
            patch.setattr(reads._core, "applied_index", lambda: applied)
            await give_way(reads)

    monkeypatch.setattr(Reads, "yield_to_writes", counted)
    monkeypatch.setattr(scan_slots, "SLICE_S", 0)
    for applied, search in product([0, 2**62], [log.read, log.read_log, log.query]):
        pauses.clear()
        await search("logs", contains="none")
        assert pauses
        assert any(pauses) == (not applied)


async def test_page_of_a_slow_search_ends_early(node, log, monkeypatch) -> None:
    """Otherwise constant writes could delay every attempt beyond the client's timeout."""
    monkeypatch.setattr(scan, "PIECE_BYTES", 1)
    monkeypatch.setattr(pages, "SEARCH_S", 0)
    for order, reached in [("asc", 8), ("desc", COUNT - 8)]:
        page = await node.read("logs", contains="none", order=order)
        assert (page["next_offset"], page["more"]) == (reached, True)
        assert (await log.read_log_page("logs", contains="none", order=order)).more
    await check_every_read(log)


async def test_invalid_text_is_refused(node, log) -> None:
    for path, text in product([RECORDS, "/v1/log"], ["%FF", "x" * 4097]):
        problem = await node.refused("GET", f"{path}?contains={text}", "invalid_request")
        assert problem["field"] == "contains"
    batches = {"Accept": "application/vnd.cute.batch"}
    await node.refused("GET", f"{RECORDS}?contains=a", "invalid_request", headers=batches)
    with pytest.raises(ValueError, match="contains: expected text in UTF-8"):
        await log.read("logs", contains=b"\xff")
    with pytest.raises(TypeError, match="contains: expected bytes or str, got int"):
        log.tail("logs", contains=404)
    assert await log.read("logs", contains="ü" * 4096) == []


async def test_tails_filter_new_records(node, log) -> None:
    async def two(records: Any) -> list[int]:
        async with aclosing(records):
            return numbers([await anext(records), await anext(records)])

    options = {"contains": b"SCHULZ", "ignore_case": True}
    tails = asyncio.gather(
        two(log.tail("logs", COUNT, **options)),
        two(log.tail_log("*", log.session_token, **options)),
    )
    for number in range(COUNT, COUNT + 10):
        await log.produce("logs", [line(number)])
    assert await asyncio.wait_for(tails, 60) == [[43, 48], [43, 48]]


@pytest.mark.parametrize("path", [f"{RECORDS}?offset={COUNT}", "/v1/log?after={after}"])
async def test_event_streams_with_different_filters_share_no_feed(node, log, path: str) -> None:
    path, headers = path.format(after=log.session_token), {"Accept": "application/x-ndjson"}
    filters = {"contains=Schulz": 43, "contains=M%C3%9C": 42, "contains=M%C3%9C&ignore_case=1": 40}
    responses = [await node.http.get(node.url(f"{path}&{f}"), headers=headers) for f in filters]
    for response in responses:
        assert json.loads(await response.content.readline())["event"] == "heartbeat"
    await log.produce("logs", [*map(line, range(COUNT, COUNT + 5))])
    for response, offset in zip(responses, filters.values(), strict=True):
        while (event := json.loads(await response.content.readline()))["event"] != "record":
            pass
        assert event["offset"] == offset
        response.close()


async def test_kafka_batches_are_searched_and_bounded_by_their_unpacked_size(node, log) -> None:
    server = node.config.http_url.removeprefix("http://")
    async with AIOKafkaProducer(
        bootstrap_servers=server, compression_type="gzip", max_request_size=1 << 22
    ) as producer:
        for number in range(COUNT, COUNT + 5):
            await producer.send("logs", line(number).value.encode(), "Müller".encode())
        await producer.send_and_wait("logs", b" " * 1_100_000 + b'{"n": 45, "a": "M\\u00fcller"}')
    await log.produce("logs", [line(50)])
    wanted = [*matching(), 40, 45, 50]
    assert numbers(await log.read("logs", contains="Müller")) == wanted
    assert numbers((await log.query("logs", contains="Müller")).records) == wanted
    assert (await log.read_page("logs", COUNT, contains="none")).next_offset == 46


async def test_compacted_batches_are_searched(start_node) -> None:
    node = await compacted(start_node)
    async with AsyncClient(node.config.http_url) as log:
        kept = [each.offset for each in await log.read("state")]
        for text, wanted in (("xx", kept), ("k1", [])):
            for found in (
                await log.read("state", contains=text),
                (await log.read("state", contains=text, order="desc"))[::-1],
                await log.read_log("state", contains=text),
                (await log.query("state", contains=text)).records,
            ):
                assert [each.offset for each in found] == wanted


async def test_sync_client_and_commands_filter_by_text(node, log) -> None:
    def read() -> list[int]:
        with Client(node.config.http_url) as sync:
            return numbers(sync.read_iter("logs", contains="müller", ignore_case=True))

    async def printed(*words: str) -> list[int]:
        done = await cute_here(*words, "--server", node.config.http_url)
        assert done.code == 0, done.stderr
        return [json.loads(each)["n"] for each in done.stdout.splitlines()]

    assert await asyncio.to_thread(read) == matching(ignore_case=True)
    for name in ("logs", "lo*"):
        words = ("read", name, "--contains", "Müller")
        assert await printed(*words) == matching()
        assert await printed(*words, "-i", "--reverse", "--max", "2") == [37, 35]
        assert await printed(*words, "--from", "-2") == await printed(*words, "-n", "2") == [30, 35]
        assert await printed(*words, "--from", str(BASE + 26)) == [30, 35]
    await log.create_index("logs", "k", "key")
    assert await printed("search", "logs", "k=Müller1", "--contains", "Schulz") == [3, 13, 23, 33]


@pytest.mark.real
@pytest.mark.parametrize("name", ["logs", pytest.param("lo*", marks=pytest.mark.beyond_sample)])
async def test_tail_command_prints_earlier_and_new_matches(node, log, name: str) -> None:
    words = ("--contains", "schulz", "-i", "--from", "-1", "--server", node.config.http_url)
    tail = await start_cute("tail", name, *words)
    try:
        async with asyncio.timeout(60):
            assert json.loads(await tail.stdout.readline())["n"] == 38
            await log.produce("logs", [*map(line, range(COUNT, COUNT + 5))])
            assert json.loads(await tail.stdout.readline())["n"] == 43
    finally:
        tail.kill()
        await tail.wait()


async def test_pattern_reads_select_by_time_when_timestamps_are_out_of_order(log) -> None:
    for number in (50, 5, 60, 10, 55):
        await log.produce("logs", [line(number)])

    async def found(**options: Any) -> list[int]:
        return numbers(await log.read_log("lo*", contains="Müller", **options))

    assert await found(from_time=BASE + 35) == [35, 50, 60, 55]
    assert await found(from_time=BASE + 35, timestamp=BASE + 60) == [60, 55]
    assert await found(from_time=BASE + 35, order="desc", limit=2) == [55, 60]
    assert await found(from_time=0, to_time=BASE + 10) == [0, 5, 5]
    assert await found(from_time="-1h") == []
    with pytest.raises(ValueError, match=r"to_time: .* may be seconds"):
        await found(to_time=BASE // 1000)


async def test_commands_explain_a_text_search_that_cannot_work(node, log) -> None:
    await log.create_index("logs", "k", "key")
    for words, code, note in (
        ("search lo* k=a --contains a\x9b -i", 2, "cute read 'lo*' --contains 'a\\u009b' -i`"),
        ("search logs k=a\x9b --contains b\x9b", 0, '"a\\u009b" in key, and the text "b\\u009b"'),
        ("search logs k --eq a\x9b --contains b\x9b", 0, '"a\\u009b" in key, and the text "b\\u'),
        ("search logs k=a -i", 2, "requires --contains"),
        ("read logs -i", 2, "requires --contains"),
        ("tail logs -n 1 -i", 2, "requires --contains"),
    ):
        done = await cute_here(*words.split(), "--server", node.config.http_url)
        assert (done.code, note in done.stderr) == (code, True), done.stderr
