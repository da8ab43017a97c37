"""After an outage, a close cancels the administrative request that arrives just before it."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.node.kafka import failover_delay
from cute_logger.node.kafka.partitions import NO_ID
from cute_logger.replication.api.status import Status
from support.kafka import kafka, of
from support.waiting import until

from .test_late_requests import Till, hand_over

DELETION = {"topics": [{"name": "orders", "id": NO_ID}], "timeout_ms": 60_000}
REGISTRATION = {"transactional_id": "till", "transaction_ms": 60_000}
COORDINATOR_LOAD_IN_PROGRESS = 14


@pytest.fixture
def delays(monkeypatch: pytest.MonkeyPatch) -> list[asyncio.Future[None]]:
    """The delays that have begun. Each lasts until its future is resolved."""
    begun = []

    def sleep(_: float) -> asyncio.Future[None]:
        begun.append(asyncio.get_running_loop().create_future())
        return begun[-1]

    monkeypatch.setattr(failover_delay, "asyncio", SimpleNamespace(sleep=sleep))
    return begun


def miss_leader(node: Any) -> None:
    """Let one of the node's checks find no leader, within the same term."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Status, "leader_id", None)
        node.context.check_fitness()


async def test_former_leader_forwards_nothing_for_a_client_that_has_left(cluster, delays):
    old, new, _ = cluster
    await old.create("orders")
    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(kafka(old.config.http, "librdkafka"))
        producer = await stack.enter_async_context(kafka(old.config.http, "librdkafka"))
        await hand_over(old, new)
        await until(lambda: old.replica.status.leader_id == new.config.id)
        current = await stack.enter_async_context(kafka(new.config.http))
        till = await Till.register(current)

        await admin.ask("ApiVersions", 0)  # it may be just as late
        admin.send("DeleteTopics", **DELETION)
        producer.send("InitProducerId", 1, **REGISTRATION)
        await until(lambda: len(delays) == 2)
        admin.writer.close()
        producer.writer.close()
        await until(lambda: all(delay.cancelled() for delay in delays))

        assert await till.begin(current) == 0
        assert await till.send(current, 0, b"a") == 0
        assert await till.end(current) == 0


async def test_only_the_first_change_after_each_outage_waits(node, delays):
    await node.create("orders")
    changes = {
        "DeleteRecords": {"topics": of("orders", offset=-1), "timeout_ms": 60_000},
        "OffsetDelete": {"group": "g", "topics": of("orders")},
        "DeleteGroups": {"groups": ["g"]},
        "DeleteTopics": DELETION,
    }
    async with kafka(node.config.http, "librdkafka") as end:
        for name, fields in changes.items():
            miss_leader(node)
            await end.ask("InitProducerId", 1, transactional_id=None, transaction_ms=0)
            await end.ask("CreateTopics", topics=[], timeout_ms=60_000, only_check=True)
            sent = end.send(name, **fields)
            await until(lambda: delays)
            assert node.server.broker.topics.count("orders")
            delays.pop().set_result(None)
            await end.answer(sent)
            assert (await end.ask("InitProducerId", 1, **REGISTRATION))["error"] == 0
    assert not node.server.broker.topics.count("orders")


@pytest.mark.slow
async def test_follower_lists_no_groups_only_while_there_is_a_leader(cluster):
    *others, follower = cluster

    async def responds_with(error: int) -> bool:
        async with kafka(follower.config.http) as end:
            return (await end.ask("ListGroups"))["error"] == error

    await until(lambda: responds_with(0))
    for node in reversed(others):
        await node.replica.stop()
        node.context.replica = None
    await until(lambda: responds_with(COORDINATOR_LOAD_IN_PROGRESS))
