"""A consumer that is catching up: reads from files, their cost, and shares of partitions."""

from __future__ import annotations

import asyncio
import cProfile
import ssl
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
from aiokafka.record.memory_records import MemoryRecords

from cute_logger.client import AsyncClient
from cute_logger.common.units import KiB, MiB
from cute_logger.node.kafka.handlers import fetch as handler
from cute_logger.replication.api import batch_reads
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.storage.batches.batch import BATCH_HEADER_SIZE
from support.certificates import certified, settings_of
from support.kafka import KafkaEnd, batch, kafka, of, one

pytestmark = pytest.mark.slow

RECORDS = 1000
VALUE_BYTES = 4000
FETCH_BYTES = 300 * KiB
BULK_BYTES = 600 * KiB
"""Size of a Fetch whose batches do not stay in the cache."""
FOR_A_BATCH_MAX = 7
"""Most calls for one stored batch, including those of built-in functions."""


@pytest.fixture
async def node(start_node: Any) -> Any:
    """A node with the streams a, b and c, whose records are in files only."""
    node = await start_node(cache_bytes=4 * MiB)
    async with kafka(node.config.http) as end:
        for topic in "abc":
            await node.create(topic)
            for first in range(0, RECORDS, 200):
                batches = [batch(value_at(offset)) for offset in range(first, first + 200)]
                partitions = [{"index": 0, "records": [each]} for each in batches]
                topics = [{"name": topic, "partitions": partitions}]
                response = await end.ask("Produce", 4, acks=-1, timeout_ms=60_000, topics=topics)
                assert not any(each["error"] for each in response["topics"][0]["partitions"])
    await node.restart()
    return node


@pytest.fixture
async def end(node: Any) -> AsyncIterator[KafkaEnd]:
    async with kafka(node.config.http) as end:
        yield end


@pytest.fixture
def file_reads(node: Any, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, int]]:
    """The stream and offset of each read from a file."""
    names = {node.replica.reads.find(name).id: name for name in "abc"}
    reads, read = [], StreamFiles.read

    def record(files: StreamFiles, stream_id: int, offset: int, bytes_max: int) -> Any:
        if stream_id in names:
            reads.append((names[stream_id], offset))
        return read(files, stream_id, offset, bytes_max)

    monkeypatch.setattr(StreamFiles, "read", record)
    return reads


def value_at(offset: int) -> bytes:
    return (b"%d" % offset).ljust(VALUE_BYTES)


def asking(positions: dict[str, int], bytes_max: int, shares: int = 1) -> dict[str, Any]:
    """Return the fields of a Fetch."""
    limit = bytes_max // shares
    topics = [of(name, offset=at, bytes_max=limit)[0] for name, at in positions.items()]
    fields = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "bytes_max": bytes_max, "isolation": 0}
    return fields | {"topics": topics}


def records_in(partition: dict[str, Any]) -> list[Any]:
    batches = iter(MemoryRecords(bytes(partition["records"])).next_batch, None)
    return [record for received in batches for record in received]


async def fetch(
    end: KafkaEnd, positions: dict[str, int], bytes_max: int = FETCH_BYTES, shares: int = 1
) -> int:
    """Fetch once, advance and reorder `positions` as Java does, and return the first error code.

    Each partition may fill one of the `shares` equal parts of the response.
    """
    response = await end.ask("Fetch", 4, **asking(positions, bytes_max, shares))
    for topic in response["topics"]:
        partition = one([topic])
        if partition["error"]:
            return partition["error"]
        for record in records_in(partition):
            expected = positions.pop(topic["name"])
            assert (record.offset, record.value) == (expected, value_at(expected))
            positions[topic["name"]] = expected + 1
    return 0


@pytest.mark.parametrize("topics", ["a", "abc"])
async def test_each_fetch_reads_a_file_once(end: KafkaEnd, file_reads: list, topics: str) -> None:
    positions, needed = dict.fromkeys(topics, 0), []
    for _ in range(6):
        needed.append(next(iter(positions.items())))
        assert await fetch(end, positions, BULK_BYTES) == 0
    assert file_reads == needed


async def test_backlog_does_not_evict_what_others_read(end: KafkaEnd, file_reads: list) -> None:
    assert await fetch(end, {"b": 0}) == 0
    for name in "ac":
        positions = {name: 0}
        while positions[name] < RECORDS:
            assert await fetch(end, positions, BULK_BYTES) == 0
    assert await fetch(end, {"b": 0}) == 0
    assert file_reads.count(("b", 0)) == 1


@pytest.mark.parametrize("reader", ["Kafka", "JSON"])
async def test_compressed_batches_are_read_once_for_several_responses(
    start_node: Any, reader: str
) -> None:
    """A response ends at its decompressed size, long before the end of the read that it made."""
    node = await start_node()
    await node.create("packed", **{"compression.type": "zstd"})
    values = [Random(offset).randbytes(400).hex() * 5 for offset in range(2000)]
    for first in range(0, len(values), 50):
        await node.append("packed", *values[first : first + 50])
    await node.restart()
    assert handler._BULK_BYTES < node.replica.reads.stream("packed").bytes < MiB
    misses, received = node.replica.reads._machine.cache.misses, []
    async with kafka(node.config.http) as end:
        for _ in range(3):
            if reader == "JSON":
                page = await node.read("packed", offset=len(received), limit=10_000)
                received += [record["value"] for record in page["records"]]
            else:
                response = await end.ask("Fetch", 4, **asking({"packed": len(received)}, MiB))
                received += [each.value.decode() for each in records_in(one(response["topics"]))]
    assert len(received) > 500
    assert received == values[: len(received)]
    assert node.replica.reads._machine.cache.misses == misses + 1


async def test_stalled_disk_delays_no_fetch_from_memory(
    node: Any, end: KafkaEnd, monkeypatch: pytest.MonkeyPatch
) -> None:
    for first in RECORDS, RECORDS + 70:
        await node.append("c", *(value_at(at).decode() for at in range(first, first + 70)))
    read, has_begun, is_responding = StreamFiles.read, threading.Event(), threading.Event()

    def stall(files: StreamFiles, stream_id: int, offset: int, bytes_max: int) -> Any:
        has_begun.set()
        is_responding.wait()
        return read(files, stream_id, offset, bytes_max)

    monkeypatch.setattr(StreamFiles, "read", stall)
    positions = {"a": 0}
    stalled = asyncio.create_task(fetch(end, positions))
    try:
        await node.until(has_begun.is_set)
        async with kafka(node.config.http) as other:
            newest = {"c": RECORDS}
            while newest["c"] < RECORDS + 140:
                assert await fetch(other, newest) == 0
    finally:
        is_responding.set()
    assert await stalled == 0
    assert positions["a"] > 0


def only_segment(folder: Path) -> Path:
    (path,) = folder.glob("**/streams/*/*.log")
    return path


async def test_damage_at_any_position_of_a_read_is_never_served(
    start_node: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(batch_reads, "REPAIR_S", 0)
    monkeypatch.setattr(handler, "_BULK_BYTES", 0)  # each Fetch reads the file
    node, values = await start_node(), [b"first", b"second", b"third"]
    await node.create("orders")
    async with kafka(node.config.http) as end:
        for value in values:
            topics = of("orders", records=[batch(value)])
            await end.ask("Produce", 4, acks=-1, timeout_ms=60_000, topics=topics)
    await node.restart()
    path = only_segment(tmp_path)
    good = path.read_bytes()
    assert len(good) == sum(BATCH_HEADER_SIZE + len(batch(value)) for value in values)
    async with kafka(node.config.http) as end:

        async def fetched(stored: bytes) -> dict[str, Any]:
            with path.open("r+b") as file:
                file.write(stored)
            return one((await end.ask("Fetch", 4, **asking({"orders": 0}, MiB)))["topics"])

        whole = await fetched(good)
        assert [record.value for record in records_in(whole)] == values
        for at in range(len(good)):
            served = await fetched(good[:at] + bytes([good[at] ^ 0x10]) + good[at + 1 :])
            assert served["error"] or served["records"], at
            assert len(served["records"]) < len(whole["records"]), at
            assert served["records"] == whole["records"][: len(served["records"])], at
        assert await fetched(good) == whole


async def test_stored_batch_takes_few_calls(
    node: Any, end: KafkaEnd, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_here(job: Any) -> Any:
        return job()  # on the thread that is profiled

    async def calls_for_each_batch() -> int:
        with cProfile.Profile() as profile:
            response = await end.ask("Fetch", 4, **asking({"a": 0}, 4 * MiB))
        assert len(records_in(one(response["topics"]))) == RECORDS
        return sum(entry.callcount // RECORDS for entry in profile.getstats())

    monkeypatch.setattr(node.replica.reads, "run", run_here)
    # The least of several, because a node does other things meanwhile.
    assert 0 < min([await calls_for_each_batch() for _ in range(5)]) <= FOR_A_BATCH_MAX


async def test_quiet_partition_is_served_behind_a_backlog(node: Any, end: KafkaEnd) -> None:
    """Not every client moves a partition that got nothing to the front of its next Fetch."""
    await node.create("quiet")
    topics = of("quiet", records=[batch(value_at(0))])
    await end.ask("Produce", 4, acks=-1, timeout_ms=60_000, topics=topics)
    await node.create("busy")
    for first in range(0, 90, 3):
        topics = of("busy", records=[batch(*map(value_at, range(first, first + 3)))])
        await end.ask("Produce", 4, acks=-1, timeout_ms=60_000, topics=topics)
    for name, offset in ("quiet", 0), ("a", RECORDS - 1):  # in memory, and in a file
        positions = {"busy": 0, name: offset}
        assert await fetch(end, positions, 310_000) == 0
        assert positions == {"busy": 75, name: offset + 1}


async def test_partitions_with_a_backlog_advance_equally(end: KafkaEnd, file_reads: list) -> None:
    """A partition that got only the last bytes of a response would lose its turn in the next."""
    positions = dict.fromkeys("abc", 0)
    for _ in range(6):
        assert await fetch(end, positions, 280 * KiB, shares=2) == 0
    assert positions["a"] == positions["b"] == positions["c"] > 0
    assert len(file_reads) == len(set(file_reads))


@pytest.mark.real
@pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "TLS"])
async def test_large_responses_reach_a_client_that_stalls(
    start_node: Any, tmp_path: Path, is_secure: bool
) -> None:
    certified(tmp_path / "certs", "n1")
    node = await start_node(**(settings_of(tmp_path / "certs", "n1") if is_secure else {}))
    tls = ssl.create_default_context(cafile=node.config.tls_ca) if is_secure else None
    end = KafkaEnd(*await asyncio.open_connection(*node.config.http, ssl=tls))
    async with AsyncClient(node.config.http_url, ca=node.config.tls_ca, timeout=120) as log:
        await log.create_stream("orders")
    values = [Random(offset).randbytes(100_000) for offset in range(30)]
    try:
        for value in values:
            topics = of("orders", records=[batch(value)])
            await end.ask("Produce", 4, acks=-1, timeout_ms=60_000, topics=topics)
        end.writer.transport.pause_reading()
        sent = [end.send("Fetch", 4, **asking({"orders": at}, 4 * MiB)) for at in range(8)]
        connections = node.context.connections.binary
        await node.until(lambda: any(each._is_write_paused for each in connections))
        end.writer.transport.resume_reading()
        for at, each in enumerate(sent):
            records = records_in(one((await end.answer(each))["topics"]))
            assert [record.value for record in records] == values[at:]
        for _ in range(8):  # the client leaves while these are being sent
            end.send("Fetch", 4, **asking({"orders": 0}, 4 * MiB))
        await end.reader.readexactly(1)
    finally:
        end.writer.transport.abort()
    await node.until(lambda: not connections and not node.held_for_requests())
