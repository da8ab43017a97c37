"""The node recognizes each client library, whatever its client id."""

from __future__ import annotations

import asyncio
from contextlib import closing
from itertools import pairwise
from typing import Any

import confluent_kafka
import pytest
from aiokafka import AIOKafkaProducer
from kafka import KafkaProducer

from cute_logger.client import AsyncClient
from cute_logger.node.kafka import connection
from cute_logger.node.kafka.clients import LIBRARIES, NO_QUIRKS, Quirks, quirks_of, software_of
from cute_logger.node.kafka.protocol.envelope import KIND, SIZE
from cute_logger.node.kafka.protocol.errors import FENCED_LEADER_EPOCH
from cute_logger.node.kafka.protocol.messages import MESSAGES
from support.kafka import DEADLINE_S, kafka, of, one
from support.waiting import until

pytestmark = pytest.mark.slow

KARAFKA = {"client.software.name": "karafka", "client.software.version": "v2.5-librdkafka-v2.8.0"}
RENAMED = {"client.software.name": "Warehouse", "client.software.version": "1", "client.id": "shop"}


@pytest.mark.real
async def test_installed_libraries_get_their_rows(node: Any, monkeypatch: Any) -> None:
    await node.create("s")
    address, found = ":".join(map(str, node.config.http)), {}

    def record(software: str | None, client_id: str, request: str, version: int) -> Quirks:
        quirks = found[client_id, request] = quirks_of(software, client_id, request, version)
        return quirks

    def produce() -> None:
        with closing(KafkaProducer(bootstrap_servers=address, client_id="a")) as producer:
            producer.send("s", b"x").get(DEADLINE_S)
        for settings in {"client.id": "b"}, {"client.id": "c"} | KARAFKA:
            producer = confluent_kafka.Producer({"bootstrap.servers": address} | settings)
            producer.produce("s", b"x")
            producer.flush(DEADLINE_S)

    monkeypatch.setattr(connection, "quirks_of", record)
    await asyncio.to_thread(produce)
    async with AIOKafkaProducer(bootstrap_servers=address, client_id="d") as producer:
        await producer.send_and_wait("s", b"x")
    libraries = {"a": "kafka-python", "b": "librdkafka", "c": "librdkafka", "d": "aiokafka"}
    for client_id, library in libraries.items():
        assert found[client_id, "Metadata"] == found[client_id, "Produce"] == LIBRARIES[library]


@pytest.mark.parametrize(
    ("api_versions", "name", "version", "expected"),
    [
        (0, "Metadata", 1, LIBRARIES["aiokafka"]),  # 0.12
        (0, "ListOffsets", 1, LIBRARIES["aiokafka"]),
        (0, "Metadata", 6, NO_QUIRKS),  # kafka-go
        (2, "Metadata", 6, LIBRARIES["kafkajs"]),
    ],
)
def test_unnamed_library_is_recognized_by_versions(
    api_versions: int, name: str, version: int, expected: Quirks
) -> None:
    assert quirks_of(software_of(api_versions, {}), "shop", name, version) == expected


@pytest.mark.real
async def test_renamed_librdkafka_is_recognized_in_a_transaction(
    node: Any, monkeypatch: Any
) -> None:
    await node.create("s")
    address, found, offsets = ":".join(map(str, node.config.http)), {}, []

    def record(software: str | None, client_id: str, request: str, version: int) -> Quirks:
        quirks = found[request] = quirks_of(software, client_id, request, version)
        return quirks

    def write() -> None:
        settings = {"bootstrap.servers": address} | RENAMED
        producer = confluent_kafka.Producer(settings | {"transactional.id": "t"})
        producer.init_transactions(DEADLINE_S)
        producer.begin_transaction()
        for _ in range(20):
            producer.produce("s", "a", on_delivery=lambda _, sent: offsets.append(sent.offset()))
        with closing(confluent_kafka.Consumer(settings | {"group.id": "g"})) as consumer:
            position = confluent_kafka.TopicPartition("s", 0, 0)
            group = consumer.consumer_group_metadata()
            producer.send_offsets_to_transaction([position], group, DEADLINE_S)
        producer.commit_transaction(DEADLINE_S)

    monkeypatch.setattr(connection, "quirks_of", record)
    await asyncio.to_thread(write)
    assert offsets == [None] * 20
    assert found["FindCoordinator"] == found["AddOffsetsToTxn"] == LIBRARIES["librdkafka"]


def queued_behind(call: Any) -> list[str]:
    """Return the names of the requests that wait behind `call` on its connection."""
    received = call.transport.get_protocol()._received
    data, names = received.peek(received.size), []
    while len(data) >= KIND.size:
        size, key = KIND.unpack_from(data)[:2]
        names.append(MESSAGES[key].name)
        data = data[SIZE.size + size :]
    return names


@pytest.mark.real
async def test_renamed_librdkafka_reads_once_if_a_fetch_crosses_an_election(
    cluster: list[Any], monkeypatch: Any
) -> None:
    """The consumer gets four responses in this order, after an election.

    Metadata makes it ask where its epoch ended. A Fetch that it sent earlier returns a new record.
    Metadata makes it check the new position. It takes the old epoch's end for the answer, infers a
    truncation, and rewinds. So that Fetch has to fail.
    """
    leader, other, _ = cluster
    handle, is_elected = connection.handle, asyncio.Event()
    held: list[tuple[str, Any]] = []
    last: dict[str, Any] = {}
    offsets: list[int] = []

    async def in_forced_order(call: Any, message: Any) -> Any:
        if message.name == "Metadata":
            held.append(("Metadata", call))  # each node may get one
            await is_elected.wait()
        elif message.name == "Fetch" and dict(held).keys() == {"Metadata"}:
            held.append(("Fetch", call))
            await until(lambda: "OffsetForLeaderEpoch" in queued_behind(call))
        elif message.name == "OffsetForLeaderEpoch" and one(last["Fetch"]["topics"]).get("records"):
            await until(lambda: has_read(2))  # a rewind discards the records that are not polled
        response = last[message.name] = await handle(call, message)
        return response

    def is_metadata_behind_fetch() -> bool:
        lines = ([name, *queued_behind(call)] for name, call in held)
        return any(("Fetch", "Metadata") in pairwise(line) for line in lines)

    async def has_read(offset: int) -> bool:
        polled = await asyncio.to_thread(consumer.consume, 100, 0.05)
        offsets.extend(each.offset() for each in polled if not each.error())
        return offset in offsets

    await leader.create("s")
    await leader.append("s", "a", "b")
    settings = {"bootstrap.servers": ":".join(map(str, leader.config.http)), "group.id": "g"}
    settings |= {"enable.auto.commit": False, "fetch.wait.max.ms": 20, "log_level": 0}
    settings |= {"topic.metadata.refresh.interval.ms": 200, "metadata.max.age.ms": 300_000}
    consumer = confluent_kafka.Consumer(settings | RENAMED)
    try:
        consumer.assign([confluent_kafka.TopicPartition("s", 0, 0)])
        await until(lambda: has_read(1))
        monkeypatch.setattr(connection, "handle", in_forced_order)
        await until(is_metadata_behind_fetch)
        async with AsyncClient(leader.config.http_url, timeout=DEADLINE_S) as admin:
            await admin.transfer_leadership(other.config.id)
            await admin.transfer_leadership(leader.config.id)
            await admin.produce("s", "c")
        is_elected.set()
        await until(lambda: "OffsetForLeaderEpoch" in last)
        await until(lambda: has_read(2))
        await leader.append("s", "d")
        await until(lambda: has_read(3))
    finally:
        is_elected.set()
        await asyncio.to_thread(consumer.close)
    assert offsets == [0, 1, 2, 3]


@pytest.mark.parametrize("software", ["confluent-kafka-python", "kafka-python", "Warehouse"])
async def test_client_must_know_the_current_epoch_to_fetch(node: Any, software: str) -> None:
    async def fetch(epoch: int, software: str = software) -> dict[str, Any]:
        topics = of("s", leader_epoch=epoch, offset=0, log_start_offset=-1, bytes_max=1000)
        limits = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "bytes_max": 1000, "isolation": 0}
        session = {"session": 0, "session_epoch": -1, "forgotten": []}
        async with kafka(node.config.http, software) as end:
            return one((await end.ask("Fetch", 10, topics=topics, **limits, **session))["topics"])

    await node.create("s")
    await node.restart()
    await node.append("s", "x")
    current = int.from_bytes((await fetch(-1))["records"][12:16], "big")
    assert (await fetch(current - 1))["error"] == FENCED_LEADER_EPOCH
    assert (await fetch(current))["records"]
    for referred in "apache-kafka-java", "sarama":
        assert (await fetch(current - 1, referred))["records"]


def test_sarama_without_a_software_name_is_recognized_by_its_client_id() -> None:
    assert quirks_of(None, "sarama", "Fetch", 10) == LIBRARIES["sarama"]
