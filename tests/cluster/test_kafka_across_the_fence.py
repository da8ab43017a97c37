"""Kafka's clients, given the addresses of both sites, leave a fenced node for its successor."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiokafka
import confluent_kafka
import pytest

from cute_logger.client import AsyncClient
from support.kafka import DEADLINE_S, kafka
from support.replaced import replaced


def commit(producer: confluent_kafka.Producer, group: object, value: str, offset: int) -> None:
    """Commit a record and an offset. Raises KafkaException."""
    producer.begin_transaction()
    producer.produce("s", value)
    offsets = [confluent_kafka.TopicPartition("s", 0, offset)]
    producer.send_offsets_to_transaction(offsets, group, DEADLINE_S)
    producer.commit_transaction(DEADLINE_S)


async def test_running_and_new_clients_find_the_new_cluster(tmp_path: Path) -> None:
    async with replaced(tmp_path) as sites:
        old, new = (url.removeprefix("http://") for url in sites.cluster.urls)
        at = {
            "bootstrap.servers": f"{old},{new}",
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "app",
            "sasl.password": sites.token,
            "log_level": 0,
        }
        outsider = confluent_kafka.Consumer(at | {"group.id": "g"})
        group = outsider.consumer_group_metadata()
        outsider.close()
        producer = confluent_kafka.Producer(at | {"transactional.id": "till"})
        producer.init_transactions(DEADLINE_S)
        commit(producer, group, "old", 0)  # it now remembers n1 as the group's coordinator

        await sites.fence()
        with pytest.raises(confluent_kafka.KafkaException) as lost:
            commit(producer, group, "lost", 0)
        assert lost.value.args[0].txn_requires_abort()
        producer.abort_transaction(DEADLINE_S)
        commit(producer, group, "new", 1)

        async with aiokafka.AIOKafkaConsumer(
            "s",
            bootstrap_servers=[old, new],
            auto_offset_reset="earliest",
            security_protocol="SASL_PLAINTEXT",
            sasl_plain_username="app",
            sasl_plain_password=sites.token,
        ) as consumer:
            first = await asyncio.wait_for(consumer.getone(), DEADLINE_S)
        assert (first.offset, first.value) == (0, b"new")
        async with AsyncClient(new, token=sites.token) as log:
            assert [record.value for record in await log.read("s")] == [b"new"]

        # kafkajs tries its next address after a reset, and the same one after an orderly close.
        host, port = old.split(":")
        for request in ("ApiVersions", "Metadata"):
            async with kafka((host, int(port))) as end:
                with pytest.raises(ConnectionResetError):
                    await end.ask(request, 0)
