"""Records of up to 16 MiB, if a stream's `max.message.bytes` allows them."""

from __future__ import annotations

import asyncio
import base64
import io
import json
import random
from pathlib import Path
from typing import Any

import msgpack
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from cute_logger import AsyncClient, BatchTooLarge, RecordTooLarge, TxAppend
from cute_logger.client.api.backups import BackupCalls
from cute_logger.client.protocol import wire
from cute_logger.client.protocol.batches import pack_rows
from cute_logger.commands.backup import catalog, create
from cute_logger.commands.backup.contents import check
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.backup.progress import NO_PROGRESS
from cute_logger.node.requests.reads import freshness
from cute_logger.replication.model.types import Append
from cute_logger.replication.state.commands import CreateStream, RaiseLevel
from cute_logger.storage.batches.batch import BODY_BYTES_MAX
from cute_logger.storage.batches.record import Record, encode_records
from support.applied import Applied
from support.extent import extent
from support.kafka import kafka, of, one

pytestmark = pytest.mark.slow

MiB = 1 << 20
LARGE = {"max.message.bytes": 16 * MiB}
DEADLINE_S = 60.0


@pytest.fixture(scope="module")
def value() -> bytes:
    return random.Random(0).randbytes(16 * MiB - 1024)


async def test_size_limits_rise_permanently_with_the_first_large_record_stream(node: Any) -> None:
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


def test_size_limits_rise_only_once_all_members_support_large_records() -> None:
    applied = Applied(5)
    applied(CreateStream("films", LARGE, 0))
    assert applied.machine.append_bytes_max == 4 * MiB
    applied(RaiseLevel(6, 0))
    assert applied.machine.append_bytes_max == 16 * MiB - 96


async def post(node: Any, body: bytes) -> None:
    sent = {"data": io.BytesIO(body), "headers": {"Content-Type": "application/json"}}
    await node.call("POST", "/v1/streams/films/records?timeout_ms=60000", status=200, **sent)


async def test_large_record_works_over_json(node: Any, value: bytes) -> None:
    await node.create("films", **LARGE)
    text = base64.b64encode(value).decode()
    await post(node, json.dumps({"records": [{"value_b64": text}]}).encode())
    assert [record["value_b64"] == text for record in (await node.read("films"))["records"]] == [
        True
    ]


async def test_a_follower_knows_the_new_limit_before_it_refuses(
    cluster: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(freshness, "_SECOND_CHECK_S", DEADLINE_S)
    leader, follower = cluster[:2]
    await follower.until(lambda: follower.context.has_caught_up)
    await leader.create("films", **LARGE)
    await post(follower, b'{"records": [{"value": "a"}]}' + b" " * 9 * MiB)


async def test_kafka_fetches_a_batch_larger_than_the_smallest_budget(start_node: Any) -> None:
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


@pytest.mark.real
async def test_large_kafka_record_is_readable_by_all_clients(
    node: Any, value: bytes, tmp_path: Path
) -> None:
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
        place, bar = Folder(str(tmp_path / "backups")), NO_PROGRESS
        await create.take(BackupCalls(log), place, bar)
    check(place, catalog.load_manifest(place, catalog.manifest_names(place)[0]), bar, {})
    await node.until(lambda: not (node.context.responses.taken or node.context.bodies.taken))


async def write(node: Any, log: AsyncClient, way: str, value: bytes) -> None:
    """Append one record. Raises the client's exceptions, even for a raw request."""
    way, _, codec = way.partition("+")
    if way == "frames":
        await log.produce("films", value, compression=codec or None)
    elif way == "producer":
        async with log.producer("films", compression=codec or None) as producer:
            await (await producer.send(value))
    elif way == "transaction":
        await log.transact([TxAppend("films", [value])])
    else:
        if way == "batch":
            kind, body = wire.BATCHES, pack_rows([value], codec or None).with_stamp()
        elif way == "msgpack":
            kind, body = wire.MSGPACK, msgpack.packb({"records": [{"value": value}]})
        else:
            kind, body = wire.JSON, b'{"records": [{"value": "%s"}]}' % value
        url = node.url("/v1/streams/films/records?timeout_ms=60000")
        sent = node.http.post(url, data=io.BytesIO(body), headers={"Content-Type": kind})
        async with sent as response:
            if error := wire.response_error(
                response.status, response.headers, await response.read()
            ):
                raise error


WAYS = ["frames", "frames+zstd", "frames+lz4", "producer", "producer+zstd", "transaction"]
WAYS += ["batch", "batch+zstd", "msgpack", "json"]


@pytest.mark.parametrize("limit", extent([16 * MiB], [MiB, 4 * MiB, 16 * MiB]))
async def test_every_write_path_refuses_a_record_above_the_limit_as_too_large(
    node: Any, limit: int
) -> None:
    await node.create("films", **{"max.message.bytes": limit, "compression.type": "zstd"})
    packing_bytes = len(encode_records([Record(bytes(MiB))])) - MiB
    largest = min(limit, node.context.append_bytes_max - packing_bytes)
    assert limit < 16 * MiB or largest == BODY_BYTES_MAX - packing_bytes
    sizes = {largest + 1, limit + 1, *extent([], [max(limit, largest + 1), 25 * MiB])}
    async with AsyncClient([node.config.http_url], timeout=DEADLINE_S) as log:
        for way in WAYS:
            for size in sizes:
                with pytest.raises((RecordTooLarge, BatchTooLarge)) as refusal:
                    await write(node, log, way, b"x" * size)
                assert refusal.value.limit > 0
            await write(node, log, way, b"x" * largest)
        assert (await log.stream("films")).high_watermark == len(WAYS)
        assert [len(each.value) for each in await log.read("films", limit=1)] == [largest]
