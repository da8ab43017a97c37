"""A Kafka consumer cannot join a group whose work it would repeat."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.kafka.protocol.errors import INCONSISTENT_GROUP_PROTOCOL
from support.kafka import ask_to_join, kafka

Join = Callable[[str, str], Awaitable[int]]


@pytest.fixture(params=["classic", "consumer", "pattern"])
def join(request: Any, node: Any) -> Join:
    """A function that joins a group with one topic, and returns Kafka's error code."""

    async def join(group: str, topic: str) -> int:
        async with kafka(node.config.http) as end:
            if request.param == "classic":
                return (await ask_to_join(end, group, topic))["error"]
            is_pattern = request.param == "pattern"
            response = await end.ask(
                "ConsumerGroupHeartbeat",
                group=group,
                member="only",
                epoch=0,
                instance=None,
                rack=None,
                rebalance_ms=60_000,
                topics=[] if is_pattern else [topic],
                pattern=f"{topic}.*" if is_pattern else None,
                assignor=None,
                owned=[],
            )
            return response["error"]

    return join


async def test_group_of_workers_is_refused_until_it_is_reset(
    node: Any, join: Join, caplog: Any
) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("mails")
        await log.produce("mails", "reminder", delay=86_400)
        await log.produce("mails", "welcome")
        async with log.work("mails", group="mailers", until_empty=True) as jobs:
            async for job in jobs:
                async with job:
                    pass
        assert await join("mailers", "mails") == INCONSISTENT_GROUP_PROTOCOL
        assert "the group mailers belongs to workers" in caplog.text
        assert await join("audit", "mails") == 0
        await log.commit_offset("mailers", "mails", 2)
        assert await join("mailers", "mails") == 0


async def test_group_of_workers_may_read_another_topic(node: Any, join: Join) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("mails")
        await log.create_stream("orders")
        await log.produce("mails", "reminder", delay=86_400)
        async with log.work("mails", group="mailers", until_empty=True) as jobs:
            assert [job async for job in jobs] == []
        assert await join("mailers", "orders") == 0


async def test_group_of_a_pattern_is_refused_until_it_has_an_offset(
    node: Any, join: Join, caplog: Any
) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders")
        await log.produce("orders", "pear")
        async with log.consume_log("orders*", group="billing", until_empty=True) as records:
            assert len([record async for record in records]) == 1
        assert await join("billing", "orders") == INCONSISTENT_GROUP_PROTOCOL
        assert "cute group commit billing orders --continue" in caplog.text
        await log.commit_offset("billing", "orders", 1)
        assert await join("billing", "orders") == 0
