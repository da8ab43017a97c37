"""No cache keeps the memory of deleted streams and groups, which the state no longer counts."""

from __future__ import annotations

import gc
import weakref
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.replication.state.jobs.queue import JobQueue
from cute_logger.replication.streams.global_order import order
from support.kafka import kafka, of

pytestmark = pytest.mark.slow


async def fill(log: AsyncClient, stream: str, count: int = 6) -> None:
    """Create a stream with a segment and an idempotency key for each record."""
    await log.create_stream(stream, {"segment.bytes": 1 << 14})
    for number in range(count):
        record = Record(bytes(1 << 14), key=f"key-{number}")
        await log.produce(stream, record, idempotency_key=f"paid-{number}")


def live_queues() -> int:
    gc.collect()
    return sum(type(each) is JobQueue for each in gc.get_objects())


async def test_deletion_frees_the_keys_of_a_stream_that_a_pattern_has_matched(node: Any) -> None:
    async with AsyncClient(node.config.http_url) as log:
        await fill(log, "paid-1")
        await log.read_log_page("paid-1*", limit=1)
        keys = node.replica.reads.find("paid-1").keys
        assert len(keys) == 6
        await log.delete_stream("paid-1")
        assert (len(keys), keys.size_bytes) == (0, 0)


async def test_nothing_keeps_deleted_streams_that_were_read_in_every_way(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order, "DELETED_ROWS_MAX", 0)
    queues = live_queues()
    async with AsyncClient(node.config.http_url) as log:
        for name in "day-1", "day-2", "day-3":
            await fill(log, name)
        for kind in "btree", "bloom":
            await log.create_index("day-1", kind, "key", kind=kind)
            assert [each.offset async for each in log.search("day-1", kind, eq="key-1")] == [1]
        for query in "offset=0", "offset=0&key=key-1", "offset=0&contains=x":
            await node.call("GET", f"/v1/streams/day-1/records?{query}", status=200)
        for query in "day-*&limit=1", "day-1*&limit=1&order=desc", "*&limit=7":
            await node.call("GET", f"/v1/log?streams={query}", status=200)
        await node.call("POST", "/v1/groups/w/streams/day-1/jobs", status=200, json={"take": 2})
        async with log.consume("day-2", group="c") as records:
            await anext(aiter(records))
        async with kafka(node.config.http) as end:
            fields = {"replica": -1, "isolation": 0, "wait_ms": 0, "bytes_min": 1}
            topics = of("day-1", offset=0, bytes_max=1 << 20)
            await end.ask("Fetch", 4, **fields, bytes_max=1 << 20, topics=topics)
        await log.groups()
        assert live_queues() == queues + 1
        streams = [weakref.ref(node.replica.reads.find(name)) for name in ("day-1", "day-2")]
        for name in "day-1", "day-2":
            await log.delete_stream(name)
        await node.until(lambda: live_queues() == queues and not any(each() for each in streams))
        page = await node.call("GET", "/v1/log?streams=day-*", status=200)
        assert [record["stream"] for record in page["records"]] == ["day-3"] * 6
