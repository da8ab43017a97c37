"""A librdkafka producer that announces offsets and never sends them is woken up."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import pytest

from cute_logger.node.kafka import wake_ups
from support.kafka import DEADLINE_S, KafkaEnd, kafka, of, one

pytestmark = pytest.mark.slow

COPIER = """
import sys
from confluent_kafka import Consumer, Producer, TopicPartition

at = {"bootstrap.servers": sys.argv[1], "log_level": 0}
group = Consumer({"group.id": "billing", "log_level": 0}).consumer_group_metadata()
producer = Producer(at | {"transactional.id": "till"})
producer.init_transactions()
for line in sys.stdin:
    producer.begin_transaction()
    producer.produce("orders", line.strip())
    producer.flush()
    producer.send_offsets_to_transaction([TopicPartition("orders", 0, 1)], group)
    producer.commit_transaction()
    print("committed", flush=True)
"""
"""A transactional producer. It runs in a separate process, the only way to end a hung call."""


@pytest.mark.real
async def test_confluent_kafka_commits_offsets_after_it_lost_all_connections(node: Any) -> None:
    await node.create("orders")
    at, pipe = "{}:{}".format(*node.config.http), asyncio.subprocess.PIPE
    copier = await asyncio.create_subprocess_exec(
        sys.executable, "-c", COPIER, at, stdin=pipe, stdout=pipe
    )

    async def copy(value: bytes) -> None:
        assert copier.stdin is not None
        assert copier.stdout is not None
        copier.stdin.write(value + b"\n")
        assert await asyncio.wait_for(copier.stdout.readline(), DEADLINE_S) == b"committed\n"

    try:
        await copy(b"before")
        for transport in list(node.context.connections.non_http):
            transport.abort()
        await copy(b"after")
    finally:
        copier.kill()
        await copier.communicate()
    records = (await node.read("orders"))["records"]
    assert [record["value"] for record in records] == ["before", "after"]


async def test_only_librdkafka_is_disconnected_and_only_while_its_offsets_are_missing(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.create("orders")
    monkeypatch.setattr(wake_ups, "PATIENCE_S", 0.05)
    at = node.config.http
    async with kafka(at) as java, kafka(at) as prompt, kafka(at) as stuck:
        ends = {"apache-kafka-java": java, "confluent-kafka-go": prompt, "librdkafka": stuck}
        who = {end: await registered(end, software) for software, end in ends.items()}
        assert (await java.ask("AddOffsetsToTxn", **who[java]))["error"] == 0

        monkeypatch.setattr(wake_ups, "PATIENCE_S", DEADLINE_S)
        assert (await prompt.ask("AddOffsetsToTxn", **who[prompt]))["error"] == 0
        (timer,) = wake_ups_of(node).values()
        await commit_offset(java, who[prompt])  # the group's coordinator has another connection
        assert timer.cancelled()

        monkeypatch.setattr(wake_ups, "PATIENCE_S", 0.05)
        stuck.send("AddOffsetsToTxn", **who[stuck])
        await stuck.until_closed()
        assert not wake_ups_of(node)
        for end in (java, prompt):  # its transaction goes on, and so do the others' connections
            await commit_offset(end, who[stuck])


def wake_ups_of(node: Any) -> dict[Any, asyncio.TimerHandle]:
    return node.server.broker.wake_ups._timers


async def registered(end: KafkaEnd, software: str) -> dict[str, Any]:
    """Register a producer of this client software;
    return the fields that identify it in commits."""
    await end.ask("ApiVersions", software=software, software_version="1")
    name, none = {"transactional_id": software}, {"producer_id": -1, "producer_epoch": -1}
    told = await end.ask("InitProducerId", **name, **none, transaction_ms=600_000)
    return name | {each: told[each] for each in none} | {"group": "billing"}


async def commit_offset(end: KafkaEnd, who: dict[str, Any]) -> None:
    outsider = {"generation": -1, "member": "", "instance": None}
    place = of("orders", offset=0, leader_epoch=-1, metadata="")
    answer = await end.ask("TxnOffsetCommit", **who, **outsider, topics=place)
    assert one(answer["topics"])["error"] == 0
