"""The node recognizes each client library, whatever its client id."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Any

import confluent_kafka
import pytest
from aiokafka import AIOKafkaProducer
from kafka import KafkaProducer

from cute_logger.node.kafka import connection
from cute_logger.node.kafka.clients import LIBRARIES, NO_QUIRKS, Quirks, quirks_of, software_of
from cute_logger.node.kafka.protocol.errors import FENCED_LEADER_EPOCH
from support.kafka import DEADLINE_S, kafka, of, one

KARAFKA = {"client.software.name": "karafka", "client.software.version": "v2.5-librdkafka-v2.8.0"}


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


async def test_librdkafka_must_know_the_current_epoch_to_fetch(node: Any) -> None:
    async def fetch(epoch: int) -> dict[str, Any]:
        topics = of("s", leader_epoch=epoch, offset=0, log_start_offset=-1, bytes_max=1000)
        limits = {"replica": -1, "wait_ms": 0, "bytes_min": 1, "bytes_max": 1000, "isolation": 0}
        session = {"session": 0, "session_epoch": -1, "forgotten": []}
        async with kafka(node.config.http, "confluent-kafka-python") as end:
            return one((await end.ask("Fetch", 10, topics=topics, **limits, **session))["topics"])

    await node.create("s")
    await node.restart()
    await node.append("s", "x")
    current = int.from_bytes((await fetch(-1))["records"][12:16], "big")
    assert (await fetch(current - 1))["error"] == FENCED_LEADER_EPOCH
    assert (await fetch(current))["records"]
