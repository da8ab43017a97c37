"""Leader kills are invisible to Kafka clients: no consumer rejoins, and no transaction is lost.
kafka-python leaks sockets, so `test_kafka_clients.py` tests it in a separate process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

import aiokafka
import confluent_kafka
import pytest

from cute_logger.testing import CuteCluster
from support.waiting import DEADLINE_S


def nodes_of(cluster: CuteCluster) -> str:
    for topic in ("orders", "copies"):
        cluster.client().create_stream(topic)
    cluster.client().produce("orders", "first")
    return ",".join(url.removeprefix("http://") for url in cluster.urls)


def fail_over(cluster: CuteCluster) -> None:
    cluster.restart(cluster.kill_leader())
    cluster.client().produce("orders", "second")


def first_of(poll: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + DEADLINE_S
    while not (found := poll()):
        assert time.monotonic() < deadline
    return found


def copies(cluster: CuteCluster) -> list[bytes | None]:
    return [each.value for each in cluster.client().read("copies", consistency="linearizable")]


@pytest.mark.quick
def test_confluent_kafka_survives_failover(cute_cluster: CuteCluster) -> None:
    at, assigned = {"bootstrap.servers": nodes_of(cute_cluster), "log_level": 0}, []
    consumer = confluent_kafka.Consumer(
        at | {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    )
    consumer.subscribe(["orders"], on_assign=lambda _, places: assigned.append(places))
    producer = confluent_kafka.Producer(at | {"transactional.id": "till"})
    producer.init_transactions()
    producer.begin_transaction()
    for is_first in (True, False):
        producer.produce("copies", first_of(lambda: consumer.poll(0.05)).value())
        offsets = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
        producer.flush()
        if is_first:
            fail_over(cute_cluster)
    assert copies(cute_cluster) == []
    producer.commit_transaction()
    assert [each.offset for each in consumer.committed(consumer.assignment())] == [2]
    consumer.close()
    assert (copies(cute_cluster), len(assigned)) == ([b"first", b"second"], 1)


def test_large_transaction_survives_failover(cute_cluster: CuteCluster) -> None:
    """The leader is killed after the staging stream is created,
    and again right after the commit."""
    at = {"bootstrap.servers": nodes_of(cute_cluster), "log_level": 0}
    producer = confluent_kafka.Producer(at | {"transactional.id": "till"})
    values = [b"%03d" % number * 20_000 for number in range(120)]
    producer.init_transactions()
    producer.begin_transaction()
    for number, value in enumerate(values):
        producer.produce("copies", value)
        if number == 90:
            producer.flush()
            fail_over(cute_cluster)
    producer.flush()
    assert copies(cute_cluster) == []
    producer.commit_transaction()
    fail_over(cute_cluster)
    found = cute_cluster.client().read_iter("copies", consistency="linearizable")
    assert [each.value for each in found] == values


async def test_aiokafka_survives_failover(cute_cluster: CuteCluster) -> None:
    at = {"bootstrap_servers": await asyncio.to_thread(nodes_of, cute_cluster)}
    options = {"auto_offset_reset": "earliest", "enable_auto_commit": False}
    consumer = aiokafka.AIOKafkaConsumer(
        "orders", **at, **options, group_id="g", session_timeout_ms=30_000
    )
    producer = aiokafka.AIOKafkaProducer(**at, transactional_id="till")
    place = aiokafka.TopicPartition("orders", 0)
    async with asyncio.timeout(DEADLINE_S), consumer, producer:
        async with producer.transaction():
            await producer.send_and_wait("copies", (await consumer.getone()).value)
            await producer.send_offsets_to_transaction({place: 1}, "g")
            generation = consumer._coordinator.generation
            await asyncio.to_thread(fail_over, cute_cluster)
            await producer.send("copies", (await consumer.getone()).value)
        assert await consumer.committed(place) == 1
        await consumer.commit()
        assert consumer._coordinator.generation == generation
    assert await asyncio.to_thread(copies, cute_cluster) == [b"first", b"second"]
