"""Reads are bounded by the decompressed size of batches, and heavy ones run off the event loop."""

from __future__ import annotations

import asyncio
import io
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest
from kafka.record.memory_records import MemoryRecords

from cute_logger.client.async_client import AsyncClient
from cute_logger.common.units import KiB, MiB
from cute_logger.storage.batches import batch as batch_module
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.kafka_batch import kafka_slice
from cute_logger.storage.batches.record import encode_sparse_rows
from support.kafka import kafka, of, one
from support.kafka_batches import kafka_batch

CALLS_MAX = 50_000
"""Maximum number of function calls in one callback."""
RECORDS = "/v1/streams/s/records"


async def append(node: Any, stream: str, records: list[dict[str, Any]], times: int = 1) -> None:
    body = msgspec.msgpack.encode({"records": records})
    headers = {"Content-Type": "application/msgpack"}
    for _ in range(times):
        await node.call(
            "POST",
            f"/v1/streams/{stream}/records",
            status=200,
            data=io.BytesIO(body),
            headers=headers,
        )


async def produce(node: Any, data: bytes, stream: str = "s") -> None:
    async with kafka(node.config.http) as end:
        topics = of(stream, records=[data])
        answer = await end.ask("Produce", acks=-1, timeout_ms=30_000, topics=topics)
        assert one(answer["topics"])["error"] == 0


async def fetch(
    node: Any, offsets: dict[str, int], each_max: int = MiB, all_max: int = 50 * MiB
) -> list[bytes]:
    """Return the records of each topic in one Fetch response."""
    topics = [
        topic
        for name, offset in offsets.items()
        for topic in of(name, offset=offset, log_start_offset=-1, bytes_max=each_max)
    ]
    fields = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "isolation": 0, "session": 0, "rack": ""}
    async with kafka(node.config.http) as end:
        answer = await end.ask(
            "Fetch", 12, **fields, bytes_max=all_max, topics=topics, forgotten=[]
        )
    partitions = [one([topic]) for topic in answer["topics"]]
    assert not any(each["error"] for each in partitions)
    return [bytes(each["records"]) for each in partitions]


def offsets_in(data: bytes) -> list[int]:
    records, found = MemoryRecords(data), []
    while (batch := records.next_batch()) is not None:
        assert batch.validate_crc()
        found += [record.offset for record in batch]
    return found


async def get(node: Any, path: str, accept: str = "application/json", **query: Any) -> bytes:
    async with node.http.get(node.url(path), params=query, headers={"Accept": accept}) as response:
        assert response.status == 200
        return await response.read()


@pytest.fixture
def unpacked(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, bool]]:
    """The size of each decompressed body, and whether the event loop decompressed it."""
    sizes, unpack = [], batch_module.decompress

    def counted(*arguments: Any) -> Any:
        body = unpack(*arguments)
        sizes.append((len(body), threading.current_thread() is threading.main_thread()))
        return body

    monkeypatch.setattr(batch_module, "decompress", counted)
    return sizes


@contextmanager
def bounded_callbacks() -> Iterator[None]:
    """Fail if one callback of the event loop makes more than CALLS_MAX function calls."""
    run, calls, most = asyncio.Handle._run.__code__, 0, 0

    def count(frame: Any, event: str, _: Any) -> None:
        nonlocal calls, most
        calls = 0 if frame.f_code is run else calls + event.endswith("call")
        most = max(most, calls)

    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(None)
    assert most <= CALLS_MAX


# ---- Fetch


@pytest.mark.parametrize("codec", ["zstd", "lz4"])
async def test_fetch_is_limited_by_converted_size(node, codec):
    await node.create("s", **{"compression.type": codec})
    await append(node, "s", [{"value": b"x" * 10_000}] * 250, times=3)
    offsets: list[int] = []
    while len(offsets) < 750:
        (data,) = await fetch(node, {"s": len(offsets)})
        assert 0 < len(data) <= MiB
        offsets += offsets_in(data)
    assert offsets == [*range(750)]
    await node.until(lambda: node.context.responses.taken == 0)


async def test_fetch_exceeds_its_limits_only_with_its_first_batch(node):
    for name in "ab":
        await node.create(name, **{"compression.type": "zstd", "max.message.bytes": 3 * MiB})
        await append(node, name, [{"value": b"x" * 2 * MiB}], times=2)
    for limit in (0, 1, MiB):
        first, second = await fetch(node, {"a": 0, "b": 0}, limit, limit)
        assert (offsets_in(first), second) == ([0], b"")
    assert [*map(offsets_in, await fetch(node, {"a": 2, "b": 1}, 1, 1))] == [[], [1]]


async def test_fetch_of_many_partitions_bounds_size_and_decompression(node, unpacked):
    names = [f"s{number}" for number in range(20)]
    for name in names:
        await node.create(name, **{"compression.type": "zstd"})
        await append(node, name, [{"value": b"x" * 100_000}] * 35)
    unpacked.clear()
    assert sum(map(len, await fetch(node, dict.fromkeys(names, 0), MiB, 3 * MiB))) <= 3 * MiB
    assert sum(size for size, _ in unpacked) <= 36 * MiB
    assert not any(is_on_loop for _, is_on_loop in unpacked)


@pytest.mark.real
async def test_fetch_of_many_small_batches_does_not_hold_the_loop(node):
    await node.create("s")
    await append(node, "s", [{"value": b""}] * 200, times=40)
    with bounded_callbacks():
        (data,) = await fetch(node, {"s": 0})
    assert offsets_in(data) == [*range(8000)]


def test_slices_of_a_compacted_batch_cover_its_offsets():
    body = encode_sparse_rows([(b"k", b"x" * 100, None, None, delta) for delta in (1, 4, 5, 8)])
    batch = build_batch(body, count=4, span=12, base_offset=100, timestamp=1, max_timestamp=1)
    slices = [kafka_slice(batch, 0, start, 300) for start in (100, 105, 109)]
    found = [(offsets_in(b"".join(parts)), end) for parts, end in slices]
    assert found == [([101, 104], 105), ([105, 108], 112), ([], 112)]


# ---- other reads


async def list_offsets(node: Any, timestamp: int) -> None:
    async with kafka(node.config.http) as end:
        topics = of("s", timestamp=timestamp)
        answer = await end.ask("ListOffsets", replica=-1, isolation=0, topics=topics)
        assert one(answer["topics"])["offset"] == 0


async def take_job(node: Any) -> None:
    async with node.http.post(node.url("/v1/groups/g/streams/s/jobs"), json={"take": 1}) as answer:
        assert b'"attempt":1' in await answer.read()


READS = {
    "JSON": lambda node: get(node, RECORDS),
    "msgpack, backwards": lambda node: get(node, RECORDS, "application/msgpack", order="desc"),
    "batches": lambda node: get(node, RECORDS, "application/vnd.cute.batch"),
    "by time": lambda node: get(node, RECORDS, timestamp=1_700_000_000_000, until=0),
    "events": lambda node: get(node, RECORDS, "text/event-stream", limit=1),
    "log": lambda node: get(node, "/v1/log", streams="s"),
    "log, filtered": lambda node: get(node, "/v1/log", **{"streams": "s", "header.a": "b"}),
    "log events": lambda node: get(node, "/v1/log", "text/event-stream", streams="s", limit=1),
    "job": take_job,
    "ListOffsets": lambda node: list_offsets(node, 1_700_000_000_000),
}
MANY_HEADERS = kafka_batch([(1_700_000_000_000, b"k", b"v", [("", b"")] * 35_000)])


@pytest.mark.real
@pytest.mark.parametrize("read", READS)
async def test_record_with_many_headers_is_read_off_the_loop(node, read):
    await node.create("s")
    await produce(node, MANY_HEADERS)
    with bounded_callbacks():
        await READS[read](node)
    await node.until(lambda: node.context.responses.taken == 0)


@pytest.mark.real
async def test_produce_checks_keys_of_records_with_many_headers_off_the_loop(node):
    await node.create("s", **{"cleanup.policy": "compact"})
    with bounded_callbacks():
        await produce(node, MANY_HEADERS)


async def test_jobs_decompress_large_batches_off_the_loop_and_only_as_needed(node, unpacked):
    await node.create("s", **{"compression.type": "zstd"})
    await append(node, "s", [{"value": b"x" * 900_000}] * 2, times=10)
    unpacked.clear()
    await take_job(node)
    assert [is_on_loop for _, is_on_loop in unpacked] == [False, False]  # the offer, the hand-out


async def test_escaped_json_needs_room_for_its_whole_size(node):
    await node.create("s", **{"compression.type": "zstd"})
    await append(node, "s", [{"value": b"\1" * 900 * KiB}])
    node.context.responses.take(taken := node.context.responses.bytes_max - 5 * MiB)
    await node.refused("GET", RECORDS, "throttled")
    node.context.responses.give_back(taken)
    body = await get(node, RECORDS)
    assert msgspec.json.decode(body)["records"][0]["value"] == "\1" * 900 * KiB


# ---- the client


async def tailed(node: Any, count: int) -> list[list[int]]:
    """Return the offsets of each page that a subscriber gets, up to `count`."""
    pages: list[list[int]] = []
    async with AsyncClient([node.config.http_url]) as client:
        async for page in client.tail_pages("s", 0):
            pages.append([record.offset for record in page.records])
            if page.next_offset >= count:
                break
    return pages


async def test_subscriber_gets_all_of_more_records_than_compressed_bytes(node):
    await node.create("s", **{"compression.type": "zstd"})
    await append(node, "s", [{"value": b"same"}] * 5000, times=2)
    assert [offset for page in await tailed(node, 10_000) for offset in page] == [*range(10_000)]


async def test_subscriber_decodes_a_highly_compressed_page_in_parts(node):
    await node.create("s", **{"compression.type": "zstd"})
    await append(node, "s", [{"value": b"x" * 1_000_000}], times=10)
    assert await tailed(node, 10) == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]
