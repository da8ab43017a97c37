"""Where the cluster takes any first sequence, a batch still does not overtake a refused one."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.engine.guards import UnlessDuplicate
from cute_logger.replication.errors import Throttled
from cute_logger.replication.state.commands import AppendBatch
from support.kafka import KafkaEnd, batch, kafka, of, one

AGAIN, UNKNOWN_TOPIC = 7, 3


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
    """Refuses its command when that is about to be proposed."""

    def __init__(self) -> None:
        self.cleared = 0

    def check(self, *_: Any) -> Throttled:
        return Throttled("no time")


@pytest.mark.parametrize("is_at_once", [True, False])
async def test_batch_does_not_overtake_a_throttled_one(
    node: Any, producer_id: int, monkeypatch, is_at_once
) -> None:
    writes, submit = node.replica.writes, node.replica.writes.submit

    def crowded(command: Any, size: int, settle: Any, guard: Any = None) -> Any:
        if not isinstance(command, AppendBatch):
            return submit(command, size, settle, guard)
        writes.submit = submit
        if is_at_once:
            raise Throttled("no room")
        return submit(command, size, settle, ThrottlingGuard())

    monkeypatch.setattr(writes, "submit", crowded)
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
