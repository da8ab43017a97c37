"""Delayed requests of an earlier transaction do not change the producer's next one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, closing
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from kafka import KafkaProducer

from cute_logger.node.kafka import late_requests
from support.kafka import KafkaEnd, batch, kafka, of, one

pytestmark = pytest.mark.slow

NOT_LEADER, NOT_COORDINATOR = 6, 16
Connect = Callable[[Any], Awaitable[KafkaEnd]]


@pytest.fixture
async def connect() -> AsyncIterator[Connect]:
    """Open a connection to a node, and begin with ApiVersions as clients do."""
    async with AsyncExitStack() as stack:

        async def opened(node: Any) -> KafkaEnd:
            end = await stack.enter_async_context(kafka(node.config.http))
            await end.ask("ApiVersions", 0)
            return end

        yield opened


class Till:
    """A transactional producer. Each method takes a connection,
    and returns the request's error code."""

    def __init__(self, who: dict[str, Any]) -> None:
        self.who = who

    @classmethod
    async def register(cls, end: KafkaEnd, name: str = "till") -> Till:
        unknown = {"producer_id": -1, "producer_epoch": -1}
        made = await end.ask(
            "InitProducerId", transactional_id=name, transaction_ms=60_000, **unknown
        )
        return cls({"transactional_id": name} | {field: made[field] for field in unknown})

    async def begin(self, end: KafkaEnd) -> int:
        topics = [{"name": "orders", "partitions": [0]}]
        answer = await end.ask("AddPartitionsToTxn", **self.who, topics=topics)
        return one(answer["topics"])["error"]

    async def add_offsets(self, end: KafkaEnd) -> int:
        return (await end.ask("AddOffsetsToTxn", **self.who, group="billing"))["error"]

    async def send(self, end: KafkaEnd, sequence: int, value: bytes) -> int:
        producer = self.who["producer_id"], self.who["producer_epoch"], sequence
        topics = of("orders", records=[batch(value, producer=producer, is_transactional=True)])
        name = self.who["transactional_id"]
        answer = await end.ask(
            "Produce", transactional_id=name, acks=-1, timeout_ms=30_000, topics=topics
        )
        return one(answer["topics"])["error"]

    async def offset(self, end: KafkaEnd, offset: int) -> int:
        member = {"group": "billing", "generation": -1, "member": "", "instance": None}
        topics = of("orders", offset=offset, leader_epoch=-1, metadata="")
        answer = await end.ask("TxnOffsetCommit", **self.who, **member, topics=topics)
        return one(answer["topics"])["error"]

    async def end(self, end: KafkaEnd, *, commits: bool = True) -> int:
        return (await end.ask("EndTxn", **self.who, commits=commits))["error"]


async def values(node: Any) -> list[str]:
    return [each["value"] for each in (await node.read("orders"))["records"]]


async def hand_over(old: Any, new: Any) -> None:
    await old.call("POST", "/v1/cluster/leader", status=200, json={"node": new.config.id})
    await new.lead()


@pytest.mark.parametrize("commits", [True, False], ids=["late commit", "late abort"])
async def test_late_end_does_not_end_the_next_transaction(node, connect, commits):
    await node.create("orders")
    old, records, new = [await connect(node) for _ in range(3)]
    till = await Till.register(old)
    assert (await till.begin(old), await till.send(records, 0, b"first")) == (0, 0)
    assert await till.end(new, commits=commits) == 0
    assert (await till.begin(new), await till.send(records, 1, b"debit")) == (0, 0)

    assert await till.end(old, commits=commits) == NOT_COORDINATOR
    await old.until_closed()

    assert await till.send(records, 2, b"credit") == 0
    assert await till.end(new, commits=not commits) == 0
    assert await values(node) == (["first"] if commits else ["debit", "credit"])


@pytest.mark.parametrize("late", [Till.begin, Till.add_offsets])
async def test_late_begin_opens_no_transaction(node, connect, late):
    await node.create("orders")
    old, new = await connect(node), await connect(node)
    till = await Till.register(old)
    assert [await till.begin(new), await till.send(new, 0, b"a"), await till.end(new)] == [0] * 3

    assert await late(till, old) == NOT_COORDINATOR

    assert await till.send(new, 1, b"outside of a transaction") != 0


@pytest.mark.parametrize("is_retried", [True, False], ids=["after a commit", "after an abort"])
async def test_late_offsets_do_not_join_the_next_transaction(node, connect, is_retried):
    await node.create("orders")
    main, old = await connect(node), await connect(node)
    till = await Till.register(main)
    assert [await till.add_offsets(main), await till.offset(old, 0)] == [0, 0]
    assert [await till.end(main), await till.add_offsets(main)] == [0, 0]
    if is_retried:
        assert await till.offset(await connect(node), 0) == 0
    assert await till.end(main, commits=is_retried) == 0
    assert [await till.begin(main), await till.send(main, 0, b"a")] == [0, 0]

    assert await till.offset(old, 1) == NOT_COORDINATOR

    assert await till.end(main) == 0
    assert await values(node) == ["a"]
    assert [each.offset for each in node.replica.groups.info("billing").streams] == [0]


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared connection", "own connection"])
async def test_late_batch_of_an_aborted_transaction_is_not_committed(node, connect, is_shared):
    await node.create("orders")
    old, main = await connect(node), await connect(node)
    till = await Till.register(main)
    assert await till.begin(old if is_shared else main) == 0
    if is_shared:
        assert await till.send(old, 0, b"aborted") == 0
    assert [await till.end(main, commits=False), await till.begin(main)] == [0, 0]

    assert await till.send(old, int(is_shared), b"late") == NOT_LEADER

    assert await till.send(await connect(node), int(is_shared), b"next") == 0
    assert await till.end(main) == 0
    assert await values(node) == ["next"]


@pytest.mark.parametrize("software", ["kafka-python", "librdkafka"])
async def test_abort_without_a_new_epoch_abandons_the_batches_connection(node, connect, software):
    await node.create("orders")
    records, main = await connect(node), await connect(node)
    await main.ask("ApiVersions", software=software, software_version="3")
    till = await Till.register(main)
    assert [await till.begin(main), await till.send(records, 0, b"aborted")] == [0, 0]
    assert [await till.end(main, commits=False), await till.begin(main)] == [0, 0]

    if software == "kafka-python":  # librdkafka would have a new epoch if a batch were unanswered
        assert await till.send(records, 1, b"late") == NOT_LEADER
        records = await connect(node)

    assert [await till.send(records, 1, b"next"), await till.end(main)] == [0, 0]
    assert await values(node) == ["next"]


async def test_kafka_python_continues_after_an_abort(node):
    await node.create("orders")

    def run() -> None:
        at = "{}:{}".format(*node.config.http)
        with closing(KafkaProducer(bootstrap_servers=at, transactional_id="till")) as producer:
            producer.init_transactions()
            for value in (b"aborted", b"a", b"aborted", b"b"):
                producer.begin_transaction()
                producer.send("orders", value).get(60)
                is_aborted = value == b"aborted"
                (producer.abort_transaction if is_aborted else producer.commit_transaction)()

    await asyncio.to_thread(run)
    assert await values(node) == ["a", "b"]


async def test_late_duplicate_batch_does_not_fail_the_next_transaction(node, connect):
    await node.create("orders")
    main, old, new = [await connect(node) for _ in range(3)]
    till = await Till.register(main)
    assert await till.begin(main) == 0
    for sequence in range(10):  # more than the cluster remembers
        assert await till.send(new, sequence, b"a") == 0
    assert [await till.end(main), await till.begin(main)] == [0, 0]

    assert await till.send(old, 0, b"a") == NOT_LEADER

    assert [await till.send(new, 10, b"b"), await till.end(main)] == [0, 0]
    assert await values(node) == [*"a" * 10, "b"]


@pytest.mark.parametrize("is_back", [True, False], ids=["same node again", "another node"])
async def test_late_end_is_refused_after_a_leader_change(cluster, connect, is_back):
    first, second, third = cluster
    last = first if is_back else third
    await first.create("orders")
    start = await connect(first)
    old = start if is_back else await connect(last)
    till = await Till.register(start)
    assert [await till.begin(start), await till.send(start, 0, b"first")] == [0, 0]
    await hand_over(first, second)
    between = await connect(second)
    assert [await till.end(between, commits=False), await till.begin(between)] == [0, 0]
    assert await till.send(between, 1, b"debit") == 0
    await hand_over(second, last)

    assert await till.end(old, commits=False) == NOT_COORDINATOR

    new = await connect(last)
    assert [await till.send(new, 2, b"credit"), await till.end(new)] == [0, 0]
    assert await values(last) == ["debit", "credit"]


async def test_late_end_is_refused_after_its_producer_was_evicted(node, connect, monkeypatch):
    monkeypatch.setattr(late_requests, "PRODUCERS_MAX", 1)
    await node.create("orders")
    old, new = await connect(node), await connect(node)
    till = await Till.register(old)
    assert [await till.begin(new), await till.send(new, 0, b"a")] == [0, 0]
    await Till.register(new, "another")

    assert await till.end(old, commits=False) == NOT_COORDINATOR

    assert await till.end(await connect(node)) == 0
    assert await values(node) == ["a"]


@pytest.mark.real
async def test_librdkafka_continues_after_its_connection_is_refused(node):
    await node.create("orders")
    await node.create("in")
    at = {"bootstrap.servers": "{}:{}".format(*node.config.http), "log_level": 0}

    def run() -> None:
        consumer = Consumer(at | {"group.id": "billing"})
        producer = Producer(at | {"transactional.id": "till"})
        producer.init_transactions(60)
        producer.list_topics("orders", 60)
        group, offsets = consumer.consumer_group_metadata(), [TopicPartition("in", 0, 0)]
        for value in ("aborted", "a", "aborted", "b"):
            producer.begin_transaction()
            producer.produce("orders", value)
            producer.flush(60)
            if value == "aborted":
                producer.abort_transaction(60)
            else:
                producer.send_offsets_to_transaction(offsets, group, 60)
                producer.commit_transaction(60)
        consumer.close()

    await asyncio.to_thread(run)
    assert await values(node) == ["a", "b"]
