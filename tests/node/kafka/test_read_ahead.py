"""A node reads ahead for a consumer that is catching up, and reads no batch twice for it."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiokafka.record.memory_records import MemoryRecords

from cute_logger.common.units import KiB, MiB
from cute_logger.node.kafka.protocol.errors import OFFSET_OUT_OF_RANGE
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from support.kafka import KafkaEnd, batch, kafka, of, one

RECORDS = 1000
VALUE_BYTES = 4000
FETCH_BYTES = 300 * KiB


@pytest.fixture
async def node(start_node: Any) -> Any:
    """A node with the streams a, b and c, whose records are in files only."""
    node = await start_node(cache_bytes=2 * MiB)
    async with kafka(node.config.http) as end:
        for topic in "abc":
            await node.create(topic)
            sent = []
            for offset in range(RECORDS):
                topics = of(topic, records=[batch(value_at(offset))])
                sent.append(end.send("Produce", 4, acks=-1, timeout_ms=60_000, topics=topics))
            for each in sent:
                assert one((await end.answer(each))["topics"])["error"] == 0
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


async def fetch(
    end: KafkaEnd, positions: dict[str, int], bytes_max: int = FETCH_BYTES, shares: int = 1
) -> int:
    """Fetch once, advance and reorder `positions` as Java does, and return the first error code.

    Each partition may fill one of the `shares` equal parts of the response.
    """
    limit = bytes_max // shares
    topics = [of(name, offset=at, bytes_max=limit)[0] for name, at in positions.items()]
    fields = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "bytes_max": bytes_max, "isolation": 0}
    for topic in (await end.ask("Fetch", 4, topics=topics, **fields))["topics"]:
        partition = one([topic])
        if partition["error"]:
            return partition["error"]
        for received in iter(MemoryRecords(bytes(partition["records"])).next_batch, None):
            for record in received:
                expected = positions.pop(topic["name"])
                assert (record.offset, record.value) == (expected, value_at(expected))
                positions[topic["name"]] = expected + 1
    return 0


@pytest.mark.parametrize("topics", ["a", "abc"])
async def test_next_response_is_read_ahead_once(
    node: Any, end: KafkaEnd, file_reads: list, topics: str
) -> None:
    positions = dict.fromkeys(topics, 0)
    needed = [next(iter(positions.items()))]
    for _ in range(6):
        assert await fetch(end, positions) == 0
        needed.append(next(iter(positions.items())))
    await node.until(lambda: len(file_reads) >= len(needed))
    assert file_reads == needed
    while min(positions.values()) < RECORDS:
        assert await fetch(end, positions) == 0


async def test_nothing_is_read_ahead_in_vain(end: KafkaEnd, file_reads: list) -> None:
    for offset in range(0, 500, 100):  # a consumer that seeks
        assert await fetch(end, {"a": offset}) == 0
    positions = {"b": 0}
    for _ in range(5):  # responses that the cache cannot hold
        assert await fetch(end, positions, 600 * KiB) == 0
    assert len(file_reads) == 10


async def test_trimmed_records_are_not_served_after_they_were_read_ahead(
    node: Any, end: KafkaEnd, file_reads: list
) -> None:
    positions = {"a": 0}
    for _ in range(2):
        assert await fetch(end, positions) == 0
    await node.until(lambda: ("a", positions["a"]) in file_reads)
    await end.ask("DeleteRecords", topics=of("a", offset=positions["a"] + 1), timeout_ms=60_000)
    assert await fetch(end, positions) == OFFSET_OUT_OF_RANGE


async def test_stalled_read_ahead_delays_no_fetch_from_memory(
    node: Any, end: KafkaEnd, monkeypatch: pytest.MonkeyPatch
) -> None:
    for first in RECORDS, RECORDS + 70:
        await node.append("c", *(value_at(at).decode() for at in range(first, first + 70)))
    positions, read, is_responding = {"a": 0}, StreamFiles.read, threading.Event()
    assert await fetch(end, positions) == 0
    stalls_after = positions["a"]

    def stall(files: StreamFiles, stream_id: int, offset: int, bytes_max: int) -> Any:
        if offset > stalls_after:
            is_responding.wait()
        return read(files, stream_id, offset, bytes_max)

    monkeypatch.setattr(StreamFiles, "read", stall)
    try:
        assert await fetch(end, positions) == 0
        async with kafka(node.config.http) as other:
            newest = {"c": RECORDS}
            while newest["c"] < RECORDS + 140:
                assert await fetch(other, newest) == 0
    finally:
        is_responding.set()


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
