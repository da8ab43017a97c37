"""A transaction's records have no offsets before the commit, and no client may report one."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka import Producer
from kafka import KafkaProducer

from support.kafka import DEADLINE_S, batch, kafka, of, one

pytestmark = pytest.mark.slow

COUNT = 1500
"""More records than a base of -1001, librdkafka's invalid offset, would keep negative."""
FAR_BELOW = -(2**31)
TILL = {"transactional_id": "till"}


@pytest.fixture
async def address(node: Any) -> str:
    await node.create("orders")
    return ":".join(map(str, node.config.http))


@pytest.mark.real
@pytest.mark.parametrize("renamed", ["client.id", "client.software.name"])
async def test_librdkafka_reports_no_offsets(address: str, renamed: str) -> None:
    offsets = []

    def write() -> None:
        producer = Producer({"bootstrap.servers": address, "transactional.id": "t", renamed: "x"})
        producer.list_topics("orders", DEADLINE_S)
        producer.init_transactions(DEADLINE_S)
        producer.begin_transaction()
        for _ in range(COUNT):
            producer.produce("orders", "a", on_delivery=lambda _, m: offsets.append(m.offset()))
        producer.commit_transaction(DEADLINE_S)

    await asyncio.to_thread(write)
    assert offsets == [None] * COUNT


@pytest.mark.parametrize("client_id", [None, "shop"])
async def test_aiokafka_reports_negative_offsets(address: str, client_id: str | None) -> None:
    producer = AIOKafkaProducer(bootstrap_servers=address, client_id=client_id, **TILL)
    async with producer, producer.transaction():
        sent = [await producer.send("orders", b"a") for _ in range(COUNT)]
    assert max(each.result().offset for each in sent) < 0


async def test_kafka_python_reports_minus_one_whatever_its_client_id(address: str) -> None:
    def write() -> list[int]:
        producer = KafkaProducer(bootstrap_servers=address, client_id="rdkafka", **TILL)
        try:
            producer.init_transactions()
            producer.begin_transaction()
            sent = [producer.send("orders", b"a") for _ in range(5)]
            producer.flush(DEADLINE_S)
            producer.commit_transaction()
            return [each.get(DEADLINE_S).offset for each in sent]
        finally:
            producer.close()

    assert await asyncio.to_thread(write) == [-1] * 5


async def test_base_offset_depends_on_the_client_in_retries_too(node: Any) -> None:
    await node.create("orders")
    for software, greeting, version, wanted in (
        ("librdkafka", 3, 7, FAR_BELOW),
        ("confluent-kafka-go", 3, 10, FAR_BELOW),
        ("sarama", 3, 7, FAR_BELOW),
        ("apache-kafka-java", 4, 11, -1),
        ("kgo", 4, 11, -1),
        ("unknown", 3, 7, FAR_BELOW),  # the versions of librdkafka 2.0
        ("unknown", 3, 9, -1),
        ("unknown", 4, 10, -1),
        ("kafkajs", 2, 7, -1),  # versions below 3 do not carry the name
        ("unknown", 0, 8, -1),
    ):
        async with kafka(node.config.http) as end:
            await end.ask("ApiVersions", greeting, software=software, software_version="1")
            made = await end.ask("InitProducerId", 0, **TILL, transaction_ms=600_000)
            who = {name: made[name] for name in ("producer_id", "producer_epoch")}
            places = [{"name": "orders", "partitions": [0]}]
            await end.ask("AddPartitionsToTxn", **TILL, **who, topics=places)
            data = batch(b"a", b"b", producer=(*who.values(), 0), is_transactional=True)
            fields = {"acks": -1, "timeout_ms": 60_000, "topics": of("orders", records=[data])}
            for _ in range(2):
                found = one((await end.ask("Produce", version, **TILL, **fields))["topics"])
                assert (found["error"], found["offset"]) == (0, wanted), software
