"""Real Kafka client libraries against a three-node cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from confluent_kafka import Consumer, KafkaError, Producer

from support.skips import needs_programs

DEADLINE_S = 60.0
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")


def address(node: Any) -> str:
    return ":".join(map(str, node.config.http))


async def kcat(node: Any, *arguments: str, stdin: str = "") -> list[str]:
    """Run kcat, and return its output lines."""
    process = await asyncio.create_subprocess_exec(
        "kcat", "-b", address(node), *arguments, stdin=-1, stdout=-1, stderr=-1
    )
    async with asyncio.timeout(DEADLINE_S):
        out, error = await process.communicate(stdin.encode())
    assert process.returncode == 0, error.decode()
    return out.decode().splitlines()


@pytest.fixture
def follower(cluster: Sequence[Any]) -> Any:
    """The follower that clients contact first; they discover the leader themselves."""
    return cluster[1]


@pytest.mark.real
@needs_programs("kcat")
async def test_kcat(follower: Any) -> None:
    for codec in CODECS:
        await kcat(follower, "-P", "-t", "Orders", "-z", codec, stdin="a\nb\n")
    assert await kcat(follower, "-C", "-t", "Orders", "-e", "-q") == ["a", "b"] * len(CODECS)
    assert await kcat(follower, "-C", "-t", "Orders", "-o", "-1", "-e", "-q") == ["b"]
    listed = await kcat(follower, "-L")
    assert len([line for line in listed if line.startswith("  broker ")]) == 3
    group = ("-G", "readers", "-c", "4", "-X", "auto.offset.reset=earliest", "Orders")
    assert await kcat(follower, *group) == ["a", "b"] * 2
    records = (await follower.read("Orders"))["records"]
    assert [record["value"] for record in records] == ["a", "b"] * len(CODECS)


async def test_aiokafka(follower: Any) -> None:
    await follower.create("orders")
    await follower.append("orders", "over", "http")
    at = {"bootstrap_servers": address(follower)}
    async with AIOKafkaProducer(**at, enable_idempotence=True) as producer:
        sent = [await producer.send("orders", b"%d" % n, key=b"k") for n in range(100)]
        assert [(await each).offset for each in sent] == list(range(2, 102))
    options = {"group_id": "readers", "auto_offset_reset": "earliest"}
    async with AIOKafkaConsumer("orders", **at, **options) as consumer, asyncio.timeout(DEADLINE_S):
        values = [(await anext(consumer)).value for _ in range(102)]
        assert values == [b"over", b"http", *(b"%d" % n for n in range(100))]
        await consumer.commit()
    place = await follower.call("GET", "/v1/groups/readers/streams/orders/offset", status=200)
    assert place["offset"] == 102
    async with AIOKafkaProducer(**at, transactional_id="till") as producer:
        async with producer.transaction():
            await producer.send_and_wait("orders", b"paid")
            await producer.send_offsets_to_transaction({TopicPartition("orders", 0): 50}, "readers")
        await producer.begin_transaction()
        await producer.send_and_wait("orders", b"never")
        await producer.abort_transaction()
    page = await follower.read("orders", offset=102)
    assert [record["value"] for record in page["records"]] == ["paid"]
    place = await follower.call("GET", "/v1/groups/readers/streams/orders/offset", status=200)
    assert place["offset"] == 50


@pytest.mark.real
async def test_confluent_kafka(follower: Any) -> None:
    at = {"bootstrap.servers": address(follower)}

    def run() -> list[bytes | None]:
        producer = Producer(at | {"transactional.id": "till"})
        producer.init_transactions()
        for word in (b"a", b"b"):
            producer.begin_transaction()
            producer.produce("orders", word)
            producer.commit_transaction()
        producer.begin_transaction()
        producer.produce("orders", b"never")
        producer.abort_transaction()
        consumer = Consumer(at | {"group.id": "readers", "auto.offset.reset": "earliest"})
        consumer.subscribe(["orders"])
        try:
            return [message.value() for message in consumer.consume(2, timeout=DEADLINE_S)]
        finally:
            consumer.close()

    assert await asyncio.to_thread(run) == [b"a", b"b"]


async def test_an_offset_is_committed_as_it_is_given(follower: Any) -> None:
    """This includes an offset that does not exist yet, and metadata with a zero byte."""
    await follower.create("orders")
    place = TopicPartition("orders", 0)
    at = {"bootstrap_servers": address(follower), "group_id": "readers"}
    async with AIOKafkaConsumer(**at, enable_auto_commit=False) as consumer:
        consumer.assign([place])
        await consumer.commit({place: (42, "a\0note")})
        assert await consumer.committed(place) == 42


async def test_negative_offset_is_stored_unchanged(node: Any) -> None:
    """kafkajs resets a group to the earliest record this way.
    Other clients treat it as no offset."""
    await node.create("orders")
    place = TopicPartition("orders", 0)
    at = {"bootstrap_servers": address(node), "group_id": "readers"}
    async with AIOKafkaConsumer(**at, enable_auto_commit=False) as consumer:
        consumer.assign([place])
        await consumer.commit({place: -2})
        assert await consumer.committed(place) == -2
    told = await node.call("GET", "/v1/groups/readers/streams/orders/offset", status=200)
    assert (told["offset"], told["negative_offset"]) == (None, -2)


@pytest.mark.real
async def test_keyless_records_in_a_compacted_topic_are_identified(node: Any) -> None:
    def run() -> list[int]:
        producer, errors = Producer({"bootstrap.servers": address(node), "linger.ms": 60_000}), []
        producer.list_topics("states", DEADLINE_S)
        for key in ("a", None, "b", None):
            producer.produce(
                "states", "v", key, partition=0, callback=lambda e, _: errors.append(e)
            )
        producer.flush(DEADLINE_S)
        return [error.code() for error in errors]

    await node.create("states", **{"cleanup.policy": "compact"})
    refused_along = KafkaError._INVALID_DIFFERENT_RECORD
    assert await asyncio.to_thread(run) == [refused_along, KafkaError.INVALID_RECORD] * 2


async def test_topics_get_the_configured_partition_count(start_node: Any) -> None:
    node = await start_node(kafka_partitions=3)
    async with AIOKafkaProducer(bootstrap_servers=address(node)) as producer:
        assert await producer.partitions_for("orders") == {0, 1, 2}
