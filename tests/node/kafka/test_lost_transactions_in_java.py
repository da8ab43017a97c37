"""For a lost transaction, Java's producer gets only errors after which it can abort and continue.

It retries UNKNOWN_PRODUCER_ID in Produce until its delivery timeout, and from version 4.0 on
INVALID_PRODUCER_ID_MAPPING is fatal to it.
"""

from __future__ import annotations

from typing import Any

from support.kafka import kafka

from .test_transactions import (
    ABORTABLE,
    TILL,
    UNKNOWN_MEMBER,
    UNKNOWN_PRODUCER,
    numbers,
    registered,
)

JAVA = "apache-kafka-java"
LOST = [UNKNOWN_PRODUCER, ABORTABLE, UNKNOWN_PRODUCER, UNKNOWN_MEMBER]


async def test_java_producer_aborts_a_lost_transaction_and_continues(any_node: Any) -> None:
    node = any_node
    await node.create("orders")
    async with kafka(node.config.http, JAVA) as end:
        who = await registered(end)
        assert await numbers(end, who) == [0, 0, 0, 0]
        await node.call("DELETE", "/v1/streams/orders", status=204)
        await node.create("orders")
        await node.restart()
        assert await numbers(end, who, 1) == LOST
        assert (await end.ask("EndTxn", **who, commits=True))["error"] == UNKNOWN_PRODUCER
        assert (await end.ask("EndTxn", **who, commits=False))["error"] == 0
        who |= await end.ask("InitProducerId", **who, transaction_ms=60_000)
        assert await numbers(end, who) == [0, 0, 0, 0]


async def test_java_producer_that_the_cluster_does_not_know_can_abort(node: Any) -> None:
    """The producer requests a new id only after a successful abort."""
    await node.create("orders")
    async with kafka(node.config.http, JAVA) as end:
        other, _ = await node.replica.producers.register("other", is_kafka=True, timeout_s=60)
        for producer_id in (2**52, other):
            who = TILL | {"producer_id": producer_id, "producer_epoch": 0}
            assert await numbers(end, who) == LOST
            assert (await end.ask("EndTxn", **who, commits=False))["error"] == 0


async def test_java_producer_aborts_a_transaction_whose_begin_was_lost(node: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http, JAVA) as end:
        who = await registered(end)
        assert await numbers(end, who) == [0, 0, 0, 0]
        assert (await end.ask("EndTxn", **who, commits=True))["error"] == 0
        await node.restart()
        assert (await end.ask("EndTxn", **who, commits=False))["error"] == 0
    assert len((await node.read("orders"))["records"]) == 1
