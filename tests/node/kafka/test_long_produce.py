"""A Produce request above the body limit is processed batch by batch, with a single response."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer

from cute_logger.node.kafka.long_produce import LongProduce
from cute_logger.node.kafka.protocol.envelope import SIZE, encode_request
from cute_logger.node.kafka.protocol.fields import MEMBERS_MAX, MalformedRequest
from cute_logger.node.kafka.receive_buffer import ReceiveBuffer
from support.kafka import BY_NAME, batch, kafka, of

pytestmark = pytest.mark.slow

KiB, MiB = 1 << 10, 1 << 20
UNKNOWN_TOPIC, TOO_LARGE, INVALID_RECORD = 3, 10, 87


def topic(name: str, *batches: bytes) -> dict[str, Any]:
    return {"name": name, "partitions": [{"index": 0, "records": [each]} for each in batches]}


def produce(topics: list[dict[str, Any]], version: int = 9) -> bytes:
    """Return a Produce request without its size prefix."""
    fields = {"acks": -1, "timeout_ms": 30_000, "topics": topics}
    return b"".join(encode_request(BY_NAME["Produce"], version, "test", fields))[SIZE.size :]


def cut(sent: bytes, step: int = MiB) -> list[tuple[str, bytes]]:
    """Return the topics and batches of a request that arrives `step` bytes at a time."""
    whole, received, found, size = LongProduce(len(sent), MiB), ReceiveBuffer(), [], None
    for at in range(0, len(sent), step):
        received.add(sent[at : at + step])
        while not whole.is_read:
            size = whole.next_size(received) if size is None else size
            if size is None or (records := received.take(size)) is None:
                break
            size, topics = None, whole.build_request(records).fields["topics"]
            found += [(each["name"], each["partitions"][0]["records"]) for each in topics]
    assert (whole.is_read, whole.left, received.size) == (True, 0, 0)
    return found


@pytest.mark.parametrize("version", [0, 3, 9, 11])
@pytest.mark.parametrize("step", [997, MiB])
def test_each_batch_is_parsed_however_the_bytes_arrive(version: int, step: int) -> None:
    large = bytes(range(256)) * 300
    topics = [topic("none"), topic("a", large, b"", b"x"), topic("b", large), topic("none")]
    assert cut(produce(topics, version), step) == [
        ("a", large),
        ("a", b""),
        ("a", b"x"),
        ("b", large),
    ]


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (lambda: produce([topic("a", b"x" * 100)])[:-50], "batch of 100 bytes exceeds the"),
        (lambda: produce([topic("a", b"x")]) + b"?", "trailing bytes"),
        (lambda: produce([topic("a", *[b""] * MEMBERS_MAX)]), "invalid array length"),
        (lambda: produce([topic("a" * 30_000, b"")] * 40), "other than records"),
    ],
)
def test_malformed_long_produce_is_refused(sent: Any, reason: str) -> None:
    with pytest.raises(MalformedRequest, match=reason):
        cut(sent())


async def test_produce_many_times_the_body_budget_is_accepted(start_node: Any) -> None:
    """This is the connection's first request, and its size does not begin with a zero byte."""
    node = await start_node(body_bytes_max=MiB, bodies_bytes_max=2 * MiB)
    await node.create("orders")
    large = batch(bytes(900 * KiB))
    topics = [
        topic("orders", *[large] * 18),
        topic("nowhere", large),
        topic("orders", batch(bytes(3 * MiB)), large),
    ]
    async with kafka(node.config.http) as end:
        sent = end.send("Produce", acks=-1, timeout_ms=30_000, topics=topics)
        behind = end.send("ApiVersions", 0)
        told = [
            (
                each["name"],
                [partition["error"] or partition["offset"] for partition in each["partitions"]],
            )
            for each in (await end.answer(sent))["topics"]
        ]
        assert told == [
            ("orders", [*range(18)]),
            ("nowhere", [UNKNOWN_TOPIC]),
            ("orders", [TOO_LARGE, 18]),
        ]
        assert (await end.answer(behind))["error"] == 0
        end.send("Produce", acks=0, timeout_ms=30_000, topics=[topic("orders", large, large)])
        small = of("orders", records=[batch(b"a")])
        answer = await end.ask("Produce", acks=-1, timeout_ms=30_000, topics=small)
        assert answer["topics"][0]["partitions"][0]["offset"] == 21
    await node.until(lambda: not (node.context.bodies.taken or node.context.in_flight))


async def test_interrupted_produce_holds_no_memory(start_node: Any) -> None:
    node = await start_node(body_bytes_max=64 * KiB)
    await node.create("orders")
    sent = produce([topic("orders", *[batch(bytes(100 * KiB))] * 3)])
    async with kafka(node.config.http) as end:
        end.writer.write(SIZE.pack(len(sent)) + sent[: 190 * KiB])
        await node.until(lambda: node.replica.reads.stream("orders").high_watermark == 1)
    await node.until(lambda: not (node.context.bodies.taken or node.context.in_flight))


async def test_a_client_sends_its_backlog_for_all_partitions_at_once(start_node: Any) -> None:
    node = await start_node(kafka_partitions=12)
    at = {"bootstrap_servers": ":".join(map(str, node.config.http)), "max_batch_size": MiB}
    async with AIOKafkaProducer(**at, linger_ms=200, enable_idempotence=True) as producer:
        sent = [await producer.send("orders", bytes(900 * KiB), partition=n) for n in range(12)]
        async with asyncio.timeout(60):
            assert [(await each).offset for each in sent] == [0] * 12


@pytest.mark.parametrize("body_bytes_max", [64 * KiB, MiB])
async def test_response_lists_at_most_1000_invalid_records(
    start_node: Any, body_bytes_max: int
) -> None:
    node = await start_node(body_bytes_max=body_bytes_max)
    await node.create("states", **{"cleanup.policy": "compact"})
    topics = [topic("states", *[batch(*[bytes(100)] * 600)] * 4)]
    async with kafka(node.config.http) as end:
        (told,) = (await end.ask("Produce", acks=-1, timeout_ms=30_000, topics=topics))["topics"]
    named = [(each["error"], len(each["wrong_records"])) for each in told["partitions"]]
    assert named == [(INVALID_RECORD, count) for count in (600, 400, 0, 0)]
