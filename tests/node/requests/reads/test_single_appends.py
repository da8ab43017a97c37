"""Reads of a stream that was written one record at a time, and of large Kafka batches."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from unittest.mock import Mock

import pytest
from kafka.record.memory_records import MemoryRecords

from cute_logger.client import AsyncClient, Record
from cute_logger.client.protocol.wire import json_shape
from cute_logger.commands.cli.reading.read import FORMATS
from cute_logger.replication.api import batch_reads
from cute_logger.storage.batches import codec
from cute_logger.storage.segments.store import parse_all
from support.kafka import batch, kafka, of, one

PATH = "/v1/streams/s/records"
STORED = {"Accept": "application/vnd.cute.batch"}
COUNT = 300


@pytest.fixture
async def records(node) -> list[tuple[int, int, bytes]]:
    """Offsets, times and values of single appends, of two terms and several segments, on disk."""
    await node.create("s", **{"segment.bytes": 16_384})
    values = [f"<{n}>" + "." * (3_000 if n % 97 == 96 else 9) for n in range(COUNT)]
    receipts = []
    for first in range(0, COUNT, 10):
        receipts += await asyncio.gather(*(node.append("s", v) for v in values[first : first + 10]))
        if first + 10 in (COUNT // 2, COUNT):
            await node.restart()
    node.replica._engine.machine.cache.resize(0)
    await node.until(lambda: not node.replica._engine.machine.cache.size_bytes)
    pairs = zip(receipts, values, strict=True)
    return sorted((each["first_offset"], each["timestamp"], v.encode()) for each, v in pairs)


async def stored_page(node, **query: int) -> list[tuple[int, int, bytes]]:
    async with node.http.get(node.url(PATH), params=query, headers=STORED) as response:
        batches, _, error = parse_all(await response.read())
    assert (response.status, error) == (200, None)
    assert int(response.headers["Cute-Next-Offset"]) == batches[-1].next_offset
    return [(each.base_offset, each.timestamp, each.records()[0].value) for each in batches]


async def test_pages_end_at_their_limits_in_every_format(node, records) -> None:
    async def page(**query: object) -> list[tuple[int, int, bytes]]:
        found = (await node.read("s", **query))["records"]
        return [(each["offset"], each["timestamp"], each["value"].encode()) for each in found]

    for query, expected in [
        ({}, records),
        ({"offset": 41, "limit": 20}, records[41:61]),
        ({"offset": 41, "until": 250}, records[41:250]),
        ({"offset": 10, "max_bytes": 1_000}, records[10:18]),
        ({"offset": 10, "max_bytes": 1}, records[10:11]),
    ]:
        assert await stored_page(node, **query) == expected
        assert await page(**query) == expected
        assert await page(**query, from_time=0) == expected
    matching = [each for each in records if b"7>" in each[2]]
    assert await page(contains="7>") == matching
    assert await page(contains="7>", order="desc", limit=9) == matching[::-1][:9]
    async with AsyncClient(node.config.http_url) as log:
        found = [each async for each in log.read_iter("s", append_time=True)]
    assert [(each.offset, each.append_time, each.value) for each in found] == records


async def test_fetch_joins_batches_within_one_leader_epoch_and_its_limit(node, records) -> None:
    found, epochs, count = [], [], 0
    asked = {"replica": -1, "isolation": 0, "wait_ms": 0, "bytes_min": 1, "bytes_max": 5_000}
    async with kafka(node.config.http) as end:
        while (offset := 7 + len(found)) < COUNT:
            topics = of("s", offset=offset, bytes_max=5_000)
            data = bytes(
                one((await end.ask("Fetch", 4, **asked, topics=topics))["topics"])["records"]
            )
            assert 0 < len(data) <= 5_000
            for each in iter(MemoryRecords(data).next_batch, None):
                assert each.validate_crc()
                found += [(record.offset, record.timestamp, record.value) for record in each]
                epochs += [each.leader_epoch] * (len(found) - len(epochs))
                count += 1
    assert found == records[7:]
    assert epochs.count(epochs[-1]) == COUNT // 2
    assert count < COUNT / 5


async def test_stored_page_ends_before_a_damaged_batch(node, records, monkeypatch) -> None:
    monkeypatch.setattr(batch_reads, "REPAIR_S", 0.01)

    def damage(value: bytes) -> None:
        for path in Path(node.config.data, "streams").rglob("*"):
            if path.is_file() and (at := path.read_bytes().find(value)) >= 0:
                with path.open("r+b") as file:
                    file.seek(at)
                    file.write(b"!")

    damage(records[20][2])
    assert await stored_page(node) == records[:20]
    async with node.http.get(node.url(PATH), params={"offset": 20}, headers=STORED) as response:
        assert (await response.json(content_type=None))["reason"] == "damaged"


async def test_kafka_batch_is_converted_once_within_the_cache_budget(node, monkeypatch) -> None:
    cache = node.replica._engine.machine.cache
    monkeypatch.setattr(codec, "to_native_body", convert := Mock(wraps=codec.to_native_body))
    for name in "st":  # the same offsets in two streams
        await node.create(name)
        values = [f"{name}{number:0100}" for number in range(100)]
        async with kafka(node.config.http) as end:
            topics = of(name, records=[batch(*map(str.encode, values))])
            await end.ask("Produce", 7, acks=-1, timeout_ms=60_000, topics=topics)
        convert.reset_mock()
        before = cache.size_bytes
        pages = [await node.read(name, offset=at, limit=25) for at in range(0, 100, 25)]
        assert [each["value"] for page in pages for each in page["records"]] == values
        assert convert.call_count == 1
        assert cache.size_bytes > before + 100 * 100
    cache.resize(0)
    await node.until(lambda: not cache.size_bytes)
    assert len((await node.read("t"))["records"]) == 100
    assert (convert.call_count, cache.size_bytes) == (2, 0)


def test_export_lines_are_those_of_the_standard_library() -> None:
    text = "".join(map(chr, range(0x300))) + '\u2028\ufeff\U0001f600", ": {[]}'
    records = [
        Record(text.encode(), b"\xff", {text: text, "": ""}, 2**63 - 1, 0),
        Record(None, b"", {}, 0, 1, stream="s@1", index=7),
    ]
    lines = [json.dumps(json_shape(record), ensure_ascii=False) for record in records]
    assert FORMATS["json"](records) == "".join(f"{line}\n" for line in lines).encode()
    assert FORMATS["json"]([]) == b""
