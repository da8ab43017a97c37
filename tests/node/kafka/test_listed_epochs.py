"""ListOffsets gives an offset the leader epoch of its record, and the end the current one."""

from __future__ import annotations

from typing import Any

import pytest
from kafka.record import MemoryRecords

from cute_logger.replication.model import epochs
from support.kafka import kafka, of, one

pytestmark = pytest.mark.slow

LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3


async def listed(node: Any, timestamp: int) -> tuple[int, int]:
    async with kafka(node.config.http) as end:
        topics = of("orders", timestamp=timestamp, leader_epoch=-1)
        found = one(
            (await end.ask("ListOffsets", replica=-1, isolation=0, topics=topics))["topics"]
        )
    assert found["error"] == 0
    return found["offset"], found["leader_epoch"]


async def fetched_epoch(node: Any, offset: int) -> int:
    topics = of("orders", offset=offset, leader_epoch=-1, log_start_offset=-1, bytes_max=1)
    limits = {"wait_ms": 0, "bytes_min": 0, "bytes_max": 1}
    usual = {"replica": -1, "isolation": 0, "session": 0, "forgotten": [], "rack": ""}
    async with kafka(node.config.http) as end:
        found = one((await end.ask("Fetch", 11, topics=topics, **limits, **usual))["topics"])
    return MemoryRecords(bytes(found["records"])).next_batch().leader_epoch


async def write_in_two_terms(node: Any) -> None:
    """Write records with the timestamps 10 and 20, with an election after each."""
    await node.create("orders")
    for timestamp in 10, 20:
        body = {"records": [{"value": "x", "timestamp": timestamp}]}
        await node.call("POST", "/v1/streams/orders/records", json=body, status=200)
        await node.restart()


async def test_listed_offset_has_the_epoch_of_its_record(node: Any) -> None:
    await write_in_two_terms(node)
    first, second = [(offset, await fetched_epoch(node, offset)) for offset in (0, 1)]
    end = await listed(node, LATEST)
    assert first[1] < second[1] < end[1] == node.server.broker.topics.leader_epoch("orders")
    found = [await listed(node, each) for each in (EARLIEST, 10, 11, MAX_TIMESTAMP)]
    assert found == [first, first, second, second]
    for expected in second, end:
        await node.replica.writes.trim("orders", expected[0], timeout_s=60)
        assert await listed(node, EARLIEST) == expected


async def test_offset_from_a_forgotten_term_has_no_epoch(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(epochs, "TERMS_KEPT", 1)
    await write_in_two_terms(node)
    assert [await listed(node, each) for each in (EARLIEST, 10)] == [(0, -1)] * 2
    assert await listed(node, 11) == (1, await fetched_epoch(node, 1))


async def test_offset_from_before_a_restore_has_no_epoch(node: Any) -> None:
    """A commit of a later offset with the record's epoch would be refused."""
    await write_in_two_terms(node)
    stream, (_, epoch) = node.replica.reads.find("orders"), await listed(node, LATEST)
    stream.epochs = stream.epochs.after_fork(node.replica.status.term, epoch + 100, 2)
    assert [await listed(node, each) for each in (EARLIEST, LATEST)] == [(0, -1), (2, epoch + 100)]
