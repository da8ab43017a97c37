"""A group member from before a forced recovery must not commit offsets that it read back then."""

from __future__ import annotations

import asyncio
import shutil
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer

from cute_logger.node.kafka.groups import group
from cute_logger.replication.engine.recovery.forced_recovery import force
from support.kafka import DEADLINE_S, kafka, one

from .test_replaced_topics import while_away
from .test_transactions import OUTSIDER, PLACE, UNKNOWN_MEMBER

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def for_the_whole_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "FORMER_MEMBER_S", 10 * DEADLINE_S)


async def test_aiokafka_returns_to_its_group_offset(node: Any) -> None:
    await node.create("orders")
    await node.append("orders", *"ab")
    data, cluster_id = node.config.data, node.replica.status.cluster_id

    def go_back() -> None:
        shutil.rmtree(data)
        shutil.move(f"{data}.then", data)
        force(data, "n1", node.config.cluster, cluster_id)

    async def read(wanted: bytes) -> None:
        got = b""
        async with asyncio.timeout(DEADLINE_S):
            while not got.endswith(wanted):
                got += (await consumer.getone()).value

    consumer = AIOKafkaConsumer(
        "orders",
        bootstrap_servers=":".join(map(str, node.config.http)),
        group_id="g",
        auto_offset_reset="earliest",
        auto_commit_interval_ms=600_000,  # it still commits before it joins again
        heartbeat_interval_ms=200,
        session_timeout_ms=600_000,
    )
    await consumer.start()
    try:
        await read(b"ab")
        await consumer.commit()
        await while_away(node, lambda: shutil.copytree(data, f"{data}.then"))
        await node.append("orders", *"cde")
        await read(b"cde")
        consumer.pause(*consumer.assignment())  # until it has joined again
        await while_away(node, go_back)
        await node.append("orders", *"fghij")
        await read(b"fghij")
    finally:  # without a node, it would try its last commit for ever
        await asyncio.wait_for(consumer.stop(), DEADLINE_S)


async def test_former_member_blocks_outside_commits_only_briefly(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:

        async def commit() -> int:
            answer = await end.ask("OffsetCommit", **OUTSIDER, topics=PLACE)
            return one(answer["topics"])["error"]

        former = OUTSIDER | {"generation": 1, "member": "former"}
        await end.ask("LeaveGroup", 0, group=former["group"], member="former")
        assert await commit() == 0, "one that has left commits no more"
        assert (await end.ask("Heartbeat", **former))["error"] == UNKNOWN_MEMBER
        assert await commit() == UNKNOWN_MEMBER
        monkeypatch.setattr(group, "FORMER_MEMBER_S", 0)
        assert await commit() == 0
