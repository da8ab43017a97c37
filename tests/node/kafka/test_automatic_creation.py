"""The setting `kafka_auto_create_topics`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cute_logger.node.kafka.handlers import cluster as handlers
from cute_logger.node.kafka.partitions import NO_ID
from cute_logger.node.kafka.protocol.errors import LEADER_NOT_AVAILABLE, UNKNOWN_TOPIC_OR_PARTITION
from support.kafka import KafkaEnd, kafka

BROKER = 4


def configure(node: Any, *, creates: bool) -> None:
    node.context.config = replace(node.context.config, kafka_auto_create_topics=creates)


async def ask_for(end: KafkaEnd, topic: str, version: int | None = None) -> int:
    topics = [{"name": topic, "id": NO_ID}]
    fields = {"may_create": True, "wants_operations": False}
    return (await end.ask("Metadata", version, topics=topics, **fields))["topics"][0]["error"]


async def reported_setting(end: KafkaEnd) -> str:
    resources = [{"type": BROKER, "name": "", "settings": ["auto.create.topics.enable"]}]
    response = await end.ask(
        "DescribeConfigs", resources=resources, wants_synonyms=False, wants_help=False
    )
    return response["resources"][0]["settings"][0]["value"]


@pytest.mark.parametrize("creates", [True, False])
async def test_leaders_value_applies_at_every_node(cluster: Any, creates: bool) -> None:
    configure(cluster[0], creates=creates)
    configure(cluster[1], creates=not creates)
    for node in cluster[:2]:
        async with kafka(node.config.http) as end:
            assert await reported_setting(end) == str(creates).lower()
            for version in 1, 12:  # a client cannot decline the creation in the first
                error = await ask_for(end, f"{node.config.id}-{version}", version)
                assert error == (0 if creates else UNKNOWN_TOPIC_OR_PARTITION)


async def test_follower_without_the_leaders_response_calls_no_topic_missing(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        return None

    monkeypatch.setattr(handlers, "forward_to_leader", fail)
    configure(cluster[1], creates=False)
    async with kafka(cluster[1].config.http) as end:
        assert await ask_for(end, "orders") == LEADER_NOT_AVAILABLE


async def test_explicit_creation_still_works(start_node: Any) -> None:
    node = await start_node(kafka_auto_create_topics=False)
    topic = {"partition_count": 1, "replica_count": -1, "assignments": [], "settings": []}
    async with kafka(node.config.http) as end:
        assert await ask_for(end, "orders") == UNKNOWN_TOPIC_OR_PARTITION
        topics = [topic | {"name": "orders"}]
        await end.ask("CreateTopics", topics=topics, timeout_ms=30_000, only_check=False)
        assert await ask_for(end, "orders") == 0
