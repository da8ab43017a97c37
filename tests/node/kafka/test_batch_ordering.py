"""A batch never overtakes a refused one, even where the cluster accepts any first sequence."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.engine.guards import UnlessDuplicate
from cute_logger.replication.errors import Throttled
from cute_logger.replication.state.commands import AppendBatch
from support.kafka import KafkaEnd, batch, kafka, of, one

from .test_transactions import PLACES, TILL, holder_of, registered

pytestmark = pytest.mark.slow

AGAIN, UNKNOWN_TOPIC, NOT_LEADER = 7, 3, 6


def send(end: KafkaEnd, producer_id: int, sequence: int, topic: str) -> Any:
    records = of(topic, records=[batch(b"%d" % sequence, producer=(producer_id, 0, sequence))])
    return end.send("Produce", transactional_id=None, acks=-1, timeout_ms=30_000, topics=records)


async def errors(
    end: KafkaEnd, producer_id: int, *sequences: int, topic: str = "kept"
) -> list[int]:
    """Send the batches without waiting in between, and return Kafka's error codes."""
    sent = [send(end, producer_id, sequence, topic) for sequence in sequences]
    return [one((await end.answer(each))["topics"])["error"] for each in sent]


async def values(node: Any, topic: str = "kept") -> str:
    return "".join(record["value"] for record in (await node.read(topic))["records"])


@pytest.fixture(params=["lost a topic", "unknown"])
async def producer_id(request: Any, node: Any) -> int:
    await node.create("kept")
    if request.param == "unknown":
        return 2**52
    await node.create("gone")
    made, _ = await node.replica.producers.register(None, is_kafka=True, timeout_s=60)
    async with kafka(node.config.http) as end:
        assert await errors(end, made, 0, topic="gone") == [0]
    await node.call("DELETE", "/v1/streams/gone", status=204)
    return made


class ThrottlingGuard(UnlessDuplicate):
    """A guard that refuses its command just before it is proposed."""

    def __init__(self) -> None:
        self.cleared = 0

    def check(self, *_: Any) -> Throttled:
        return Throttled("no time")


@pytest.mark.parametrize("is_at_once", [True, False])
async def test_batch_does_not_overtake_a_throttled_one(
    node: Any, producer_id: int, monkeypatch, is_at_once
) -> None:
    writes, admit = node.replica.writes, node.replica.writes._admit

    def crowded(pending: Any, **options: Any) -> Any:
        if len(pending.commands) > 1:
            raise Throttled("no room for all")
        if isinstance(pending.commands[0], AppendBatch):
            writes._admit = admit
            if is_at_once:
                raise Throttled("no room")
            pending.guard = ThrottlingGuard()
        return admit(pending, **options)

    monkeypatch.setattr(writes, "_admit", crowded)
    async with kafka(node.config.http) as end:
        assert await errors(end, producer_id, 0, 1, 2) == [AGAIN] * 3
        assert await errors(end, producer_id, 0, 1, 2) == [0] * 3
    assert await values(node) == "012"


async def test_batch_does_not_overtake_one_sent_before_its_topic_existed(
    node: Any, producer_id: int
) -> None:
    async with kafka(node.config.http) as end:
        assert await errors(end, producer_id, 5, topic="gone") == [UNKNOWN_TOPIC]
        await node.create("gone")
        assert await errors(end, producer_id, 6, topic="gone") == [AGAIN]
        assert await errors(end, producer_id, 5, 6, topic="gone") == [0, 0]
    assert await values(node, "gone") == "56"


async def test_client_continues_after_abandoning_the_refused_batch(
    node: Any, producer_id: int
) -> None:
    async with kafka(node.config.http) as end:
        assert await errors(end, producer_id, 5, topic="gone") == [UNKNOWN_TOPIC]
        await node.create("gone")
        assert await errors(end, producer_id, 6, 6, topic="gone") == [AGAIN, 0]
    assert await values(node, "gone") == "6"


async def written(end: KafkaEnd, who: dict[str, Any], sequence: int) -> int:
    """Send a batch of a transaction, and return Kafka's error code."""
    producer = *holder_of(who), sequence
    records = [batch(b"%d" % sequence, producer=producer, is_transactional=True)]
    topics = of("orders", records=records)
    response = await end.ask("Produce", **TILL, acks=-1, timeout_ms=30_000, topics=topics)
    return one(response["topics"])["error"]


async def aborted(end: KafkaEnd, who: dict[str, Any]) -> None:
    """Abort the open transaction, and begin the next."""
    assert (await end.ask("EndTxn", **who, commits=False))["error"] == 0
    await end.ask("AddPartitionsToTxn", **who, topics=PLACES)


@pytest.mark.parametrize("is_late", [False, True])
async def test_batch_after_an_abort_does_not_overtake_one_refused_by_a_follower(
    cluster: list[Any], is_late: bool
) -> None:
    """If the producer aborts again meanwhile, both batches count as delayed and are refused."""
    first, second, _ = cluster
    await first.create("orders")
    async with kafka(first.config.http) as old, kafka(second.config.http) as new:
        who = await registered(old)
        assert await written(old, who, 0) == 0
        await aborted(old, who)
        await second.replica.reads.barrier(timeout_s=60)
        assert await written(new, who, 1) == NOT_LEADER
        if is_late:
            await aborted(old, who)
        await first.call("POST", "/v1/cluster/leader", status=200, json={"node": second.config.id})
        await second.lead()
        assert await written(new, who, 2) == NOT_LEADER
        if is_late:
            assert await written(new, who, 1) == NOT_LEADER
            await new.until_closed()
            return
        assert [await written(new, who, each) for each in (1, 2)] == [0, 0]
        assert (await new.ask("EndTxn", **who, commits=True))["error"] == 0
    assert await values(second, "orders") == "12"


@pytest.mark.parametrize(("retries", "stored"), [((1, 2), "12"), ((2,), "2")])
async def test_batch_after_an_abort_does_not_overtake_one_refused_before_a_reelection(
    node: Any, retries: tuple[int, ...], stored: str
) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        who = await registered(end)
        assert await written(end, who, 0) == 0
        await aborted(end, who)
        await node.replica.stop()
        node.context.replica = None
        assert await written(end, who, 1) == NOT_LEADER
        await node.recover()
        await node.lead()
        assert await written(end, who, 2) == NOT_LEADER
        assert {await written(end, who, each) for each in retries} == {0}
        assert (await end.ask("EndTxn", **who, commits=True))["error"] == 0
    assert await values(node, "orders") == stored
