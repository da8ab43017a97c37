"""Records of up to 16 MiB, where a stream's `max.message.bytes` says so."""

from __future__ import annotations

import asyncio
import base64
import io
import json
import random
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from cute_logger import AsyncClient, RecordTooLarge
from cute_logger.client.calls.backups import BackupCalls
from cute_logger.node.cli.copies import catalog, taking
from cute_logger.node.cli.copies.location import Folder
from cute_logger.node.cli.copies.restoring import check
from cute_logger.node.cli.output import ByteBar
from cute_logger.node.requests.reads import freshness
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.state.commands import CreateStream, RaiseLevel
from cute_logger.replication.types import Append
from cute_logger.storage.batches.record import Record, encode_records
from support.applied import Applied
from support.kafka import kafka, of, one

MiB = 1 << 20
LARGE = {"max.message.bytes": 16 * MiB}
DEADLINE_S = 60.0


@pytest.fixture(scope="module")
def value() -> bytes:
    return random.Random(0).randbytes(16 * MiB - 1024)


async def test_the_limits_rise_for_good_with_the_first_such_stream(node: Any) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("films")
        await log.produce("films", b"over a connection that knows the old limit")
        with pytest.raises(RecordTooLarge):
            await log.produce("films", bytes(9 * MiB))
        await log.alter_stream("films", {"max.message.bytes": 9 * MiB})
        first = await log.produce("films", bytes(9 * MiB), idempotency_key="once")
        await log.alter_stream("films", {"max.message.bytes": MiB})
        await node.restart()
        again = await log.produce("films", bytes(9 * MiB), idempotency_key="once")
        assert (again.duplicate, again.first_offset) == (True, first.first_offset)
        with pytest.raises(RecordTooLarge):
            await log.produce("films", bytes(9 * MiB))


def test_they_rise_only_once_all_members_know_such_records() -> None:
    applied = Applied(5)
    applied(CreateStream("films", LARGE, 0))
    assert applied.machine.append_bytes_max == 4 * MiB
    applied(RaiseLevel(6, 0))
    assert applied.machine.append_bytes_max == 16 * MiB - 96


async def post(node: Any, body: bytes) -> None:
    sent = {"data": io.BytesIO(body), "headers": {"Content-Type": "application/json"}}
    await node.call("POST", "/v1/streams/films/records?timeout_ms=60000", status=200, **sent)


async def test_in_json(node: Any, value: bytes) -> None:
    await node.create("films", **LARGE)
    text = base64.b64encode(value).decode()
    await post(node, json.dumps({"records": [{"value_b64": text}]}).encode())
    assert [record["value_b64"] == text for record in (await node.read("films"))["records"]] == [
        True
    ]


async def test_a_follower_knows_the_new_limit_before_it_refuses(
    cluster: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(freshness, "_SECOND_LOOK_S", DEADLINE_S)
    leader, follower = cluster[:2]
    await follower.until(lambda: follower.replica.status.cluster().feature_level == NEWEST_LEVEL)
    await follower.until(lambda: follower.context.has_caught_up)
    await leader.create("films", **LARGE)
    await post(follower, b'{"records": [{"value": "a"}]}' + b" " * 9 * MiB)


async def test_kafka_fetches_what_outgrows_the_smallest_budget(start_node: Any) -> None:
    """A native batch can be larger in Kafka's format."""
    node = await start_node(answers_bytes_max=16 * MiB)
    await node.create("films", **LARGE)
    body = encode_records([Record(bytes(4187))] * 4000)
    await node.replica.writes.append(Append("films", body, 4000, 4187), timeout_s=DEADLINE_S)
    asked = {"replica": -1, "isolation": 0, "wait_ms": 0, "bytes_min": 1, "bytes_max": MiB}
    topics = of("films", offset=0, bytes_max=MiB)
    async with kafka(node.config.http) as end:
        told = await end.ask("Fetch", 4, **asked, topics=topics)
    assert len(one(told["topics"])["records"]) > 16 * MiB


async def test_what_kafka_writes_everybody_reads(node: Any, value: bytes, tmp_path: Path) -> None:
    def run() -> bytes | None:
        at = {"bootstrap.servers": ":".join(map(str, node.config.http))}
        producer = Producer(at | {"message.max.bytes": 17 * MiB, "transactional.id": "studio"})
        producer.init_transactions()
        producer.begin_transaction()
        producer.produce("films", value, b"k")
        producer.commit_transaction()
        consumer = Consumer(at | {"group.id": "cinemas"})
        consumer.assign([TopicPartition("films", 0, 0)])
        try:
            return consumer.poll(DEADLINE_S).value()
        finally:
            consumer.close()

    await node.create("films", **LARGE)
    assert await asyncio.to_thread(run) == value
    async with AsyncClient([node.config.http_url]) as log, asyncio.timeout(DEADLINE_S):
        await log.produce("films", value)
        await node.restart()
        for order in ("asc", "desc"):
            assert [
                each.value == value for each in await log.read("films", order=order, limit=2)
            ] == [True] * 2
        assert (await log.get("films", "k")).value == value
        async for record in log.tail("films", 0):
            assert record.value == value
            if record.offset == 1:
                break
        place, bar = Folder(str(tmp_path / "backups")), ByteBar(None, "")
        await taking.take(BackupCalls(log), place, bar)
    check(place, catalog.load(place, catalog.names_in(place)[0]), bar, {})
    await node.until(lambda: not (node.context.answers.taken or node.context.bodies.taken))
