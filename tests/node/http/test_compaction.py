"""Compacted and immutable streams, as their clients see them."""

from __future__ import annotations

import json
from typing import Any

from aiokafka import AIOKafkaConsumer

from cute_logger.client import AsyncClient
from cute_logger.replication.streams.compaction.schedule import pass_for_stream
from support.replicas import kafka_append_of

STREAM = "/v1/streams/state"
RECORDS = f"{STREAM}/records"
CONFIG = {
    "cleanup.policy": "compact",
    "segment.bytes": "16KiB",
    "min.cleanable.dirty.ratio": 0.01,
}


async def put(node: Any, key: str, value: str) -> None:
    record = {"key": key, "value": value}
    await node.call("POST", RECORDS, status=200, json={"records": [record]})


async def put_by_kafka(node: Any, key: str, value: str) -> None:
    sent = await kafka_append_of(node.replica, value.encode(), key.encode(), "state")
    await node.replica.writes.append(sent, timeout_s=60)


async def compacted(start_node: Any) -> Any:
    """A node whose stream had 40 records of 2 KB on two keys, one written by Kafka clients, and has
    since been compacted."""
    node = await start_node(compaction_period=100, compaction_bytes_per_s=1 << 30, cache_bytes=2000)
    await node.create("state", **CONFIG)
    for number in range(40):
        await (put, put_by_kafka)[number % 2](node, f"k{number % 2}", "x" * 2000)

    def is_done() -> bool:
        machine = node.replica._engine.machine
        is_due = pass_for_stream(machine.streams["state"], 0) is not None
        return not is_due and not machine.backlog.compactions

    await node.until(is_done)
    return node


async def test_reads_skip_compacted_offsets(start_node) -> None:
    node = await compacted(start_node)
    every = await node.read("state")
    offsets = [record["offset"] for record in every["records"]]
    assert offsets[-1] == 39
    assert offsets == sorted(offsets)
    assert 10 > len(offsets) > 2
    assert every["next_offset"] == 40
    first = offsets[0]
    assert first > 5
    info = await node.call("GET", STREAM, status=200)
    assert info["log_start_offset"] == every["log_start_offset"] == first
    from_hole = await node.read("state", offset=3, limit=1)
    assert [record["offset"] for record in from_hole["records"]] == [first]
    assert from_hole["next_offset"] == first + 1
    inside = await node.read("state", offset=3, until=5)
    assert (inside["records"], inside["why"], inside["next_offset"]) == ([], "compacted", 5)
    last = await node.read("state", offset=-len(offsets) + 1)
    assert [record["offset"] for record in last["records"]] == offsets[1:]
    async with AsyncClient(node.config.http_url) as log:
        for order, expected in (("asc", offsets[1:]), ("desc", offsets[:0:-1])):
            records = log.read_iter("state", -len(offsets) + 1, order=order)
            assert [record.offset async for record in records] == expected
    down = await node.read("state", order="desc")
    assert [record["offset"] for record in down["records"]] == offsets[::-1]
    assert (await node.read("state", offset=3, order="desc"))["records"] == []


async def test_event_stream_skips_compacted_offsets_without_a_gap(start_node) -> None:
    node = await compacted(start_node)
    before = await offsets_of(node)
    headers = {"Accept": "application/x-ndjson"}
    async with node.http.get(node.url(f"{RECORDS}?offset=0&until=40"), headers=headers) as answer:
        events = [json.loads(line) async for line in answer.content]
    assert "gap" not in [event["event"] for event in events]
    offsets = [event["offset"] for event in events if event["event"] == "record"]
    assert offsets == sorted(set(offsets))
    # Compaction may have gone on meanwhile.
    assert await offsets_of(node) <= set(offsets) <= before


async def test_kafka_client_skips_compacted_offsets(start_node) -> None:
    node = await compacted(start_node)
    before, found = await offsets_of(node), set[int]()
    address = ":".join(map(str, node.config.http))
    async with AIOKafkaConsumer(
        "state", bootstrap_servers=address, auto_offset_reset="earliest"
    ) as consumer:
        while 39 not in found:
            record = await anext(consumer)
            assert (record.key, record.value) == (b"k%d" % (record.offset % 2), b"x" * 2000)
            found.add(record.offset)
    assert await offsets_of(node) <= found <= before


async def offsets_of(node: Any) -> set[int]:
    return {record["offset"] for record in (await node.read("state"))["records"]}


async def test_compacted_stream_requires_keys(start_node) -> None:
    node = await start_node()
    await node.create("state", **CONFIG)
    body = {"records": [{"key": "a", "value": "b"}, {"value": "c"}]}
    problem = await node.refused("POST", RECORDS, "invalid_request", json=body)
    assert problem["field"] == "records"
    assert (await node.read("state"))["high_watermark"] == 0


async def test_an_immutable_stream_keeps_everything(start_node) -> None:
    node = await start_node()
    await node.create("state", immutable=True)
    await put(node, "k", "v")
    await node.refused("POST", f"{STREAM}/trim", "forbidden", json={"before": 1})
    await node.refused("DELETE", STREAM, "forbidden")
    for change in ({"immutable": False}, {"retention.ms": 5}, {"cleanup.policy": "compact"}):
        problem = await node.refused("PATCH", STREAM, "forbidden", json={"config": change})
        assert problem["field"] == f"config.{next(iter(change))}"
    assert len((await node.read("state"))["records"]) == 1


async def test_contradictory_settings_are_refused(start_node) -> None:
    node = await start_node()
    for config in ({"retention.ms": 5}, {"cleanup.policy": "compact"}):
        both = {"config": {"immutable": True, **config}}
        problem = await node.refused("PUT", STREAM, "invalid_request", json=both)
        assert problem["field"] == f"config.{next(iter(config))}"
