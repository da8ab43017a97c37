"""For a lost transaction, Java's producer gets only errors after which it can abort and continue.

It retries UNKNOWN_PRODUCER_ID in Produce until its delivery timeout, and from version 4.0 on
INVALID_PRODUCER_ID_MAPPING is fatal to it. Kafka Streams instead needs Kafka's own errors, which
say that its producer is fenced.
"""

from __future__ import annotations

from typing import Any

import pytest

from support import kafka as support
from support.kafka import kafka

from .test_transactions import (
    ABORTABLE,
    OUTSIDER,
    PLACE,
    TILL,
    UNKNOWN_MEMBER,
    UNKNOWN_PRODUCER,
    holder_of,
    numbers,
    registered,
    time_out,
)

pytestmark = pytest.mark.slow

JAVA = "apache-kafka-java"
INVALID_EPOCH, FENCED = 47, 90
LOST = [UNKNOWN_PRODUCER, ABORTABLE, UNKNOWN_PRODUCER, UNKNOWN_MEMBER]


async def test_java_producer_aborts_a_lost_transaction_and_continues(node: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http, JAVA) as end:
        who = await registered(end)
        assert await numbers(end, who) == [0, 0, 0, 0]
        await time_out(node, who)
        await node.restart()
        assert await numbers(end, who, 1) == LOST
        assert (await end.ask("EndTxn", **who, commits=True))["error"] == UNKNOWN_PRODUCER
        assert (await end.ask("EndTxn", **who, commits=False))["error"] == 0
        who |= await end.ask("InitProducerId", **who, transaction_ms=60_000)
        assert await numbers(end, who) == [0, 0, 0, 0]


@pytest.mark.parametrize(
    ("client_id", "expected"),
    [
        ("app-1f-StreamThread-2-producer", [FENCED, INVALID_EPOCH, FENCED, FENCED, FENCED]),
        ("app-1f-StreamThread-2-0_3-producer", [FENCED, INVALID_EPOCH, FENCED, FENCED, FENCED]),
        ("app-1f-StreamThread-2-audit", [*LOST, UNKNOWN_PRODUCER]),
    ],
)
async def test_only_kafka_streams_is_told_that_a_timeout_has_fenced_it(
    node: Any, client_id: str, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    encode = support.encode_request
    monkeypatch.setattr(support, "encode_request", lambda m, v, _, f: encode(m, v, client_id, f))
    await node.create("orders")
    async with kafka(node.config.http, JAVA) as end:
        who = await registered(end, transaction_ms=1)
        await end.ask("TxnOffsetCommit", **who, **OUTSIDER, topics=PLACE)
        await node.until(lambda: node.replica.open_transactions.is_lost(holder_of(who)))
        errors = await numbers(end, who)
        assert [*errors, (await end.ask("EndTxn", **who, commits=True))["error"]] == expected
        assert (await end.ask("EndTxn", **who, commits=False))["error"] == 0
        assert await numbers(end, await registered(end)) == [0, 0, 0, 0]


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
