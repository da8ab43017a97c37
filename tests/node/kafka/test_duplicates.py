"""A batch that repeats a sequence is acknowledged only if it also repeats the records."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cute_logger.replication.state.kafka import open_transactions
from support.kafka import KafkaEnd, kafka, of, one
from support.kafka_batches import kafka_batch
from support.waiting import DEADLINE_S

OUT_OF_ORDER = 45
NOW_MS = 1_700_000_000_000


class Sender:
    """An idempotent producer of batches with two records; transactional if it has a name."""

    def __init__(self, end: KafkaEnd, name: str | None) -> None:
        self._end = end
        self._fields: dict[str, Any] = {"transactional_id": name}

    async def begin(self) -> None:
        if "producer_id" not in self._fields:
            made = await self._end.ask("InitProducerId", **self._fields, transaction_ms=60_000)
            self._fields |= {name: made[name] for name in ("producer_id", "producer_epoch")}
        if self._fields["transactional_id"]:
            topics = [{"name": "orders", "partitions": [0]}]
            await self._end.ask("AddPartitionsToTxn", **self._fields, topics=topics)

    async def send(
        self,
        sequence: int,
        value: bytes,
        *,
        key: bytes = b"k",
        header: bytes = b"h",
        later_ms: int = 0,
    ) -> int:
        """Return Kafka's error code. `later_ms` changes the encoding, but not the contents."""
        name = self._fields["transactional_id"]
        stamp = self._fields["producer_id"], self._fields["producer_epoch"], sequence
        records = [(NOW_MS, b"a", b"first", []), (NOW_MS + later_ms, key, value, [("n", header)])]
        topics = of("orders", records=[kafka_batch(records, stamp, is_transactional=bool(name))])
        response = await self._end.ask(
            "Produce", transactional_id=name, acks=-1, timeout_ms=60_000, topics=topics
        )
        return one(response["topics"])["error"]

    async def commit(self) -> int:
        if not self._fields["transactional_id"]:
            return 0
        return (await self._end.ask("EndTxn", **self._fields, commits=True))["error"]


@pytest.fixture(params=["idempotent", "in memory", "staged"])
def name(request: Any, monkeypatch: pytest.MonkeyPatch) -> str | None:
    """The producer's transactional id."""
    if request.param == "staged":
        monkeypatch.setattr(open_transactions, "MEMORY_BYTES", 1)
    return None if request.param == "idempotent" else "till"


async def test_retry_with_other_timestamps_is_stored_once(node: Any, name: str | None) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        sender = Sender(end, name)
        await sender.begin()
        batches = {0: b"pear", 2: b"plum", 4: b"fig"}
        for later_ms in 0, 0, 7:
            for sequence, value in batches.items():
                assert await sender.send(sequence, value, later_ms=later_ms) == 0
        assert await sender.commit() == 0
    assert node.replica.reads.stream("orders").high_watermark == 6


@pytest.mark.parametrize("other", [{"value": b"plum"}, {"key": b"j"}, {"header": b"i"}])
async def test_other_records_are_refused(node: Any, name: str | None, other: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        sender = Sender(end, name)
        await sender.begin()
        assert [await sender.send(0, b"pear"), await sender.send(2, b"plum")] == [0, 0]
        assert await sender.send(0, **{"value": b"pear"} | other) == OUT_OF_ORDER
        assert bool(await sender.commit()) == bool(name), "the transaction lacks a write"


async def test_one_of_two_batches_in_flight_is_refused(node: Any, name: str | None) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end, kafka(node.config.http) as other_end:
        one_sender, other = Sender(end, name), Sender(other_end, name)
        await one_sender.begin()
        other._fields = one_sender._fields
        errors = await asyncio.gather(one_sender.send(0, b"pear"), other.send(0, b"plum"))
    assert errors.count(0) == 1


async def test_records_that_cannot_be_read_are_compared_by_digest(
    node: Any, name: str | None
) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        sender = Sender(end, name)
        await sender.begin()
        assert (await sender.send(0, b"pear"), await sender.commit()) == (0, 0)
        await node.replica.writes.trim("orders", 2, timeout_s=DEADLINE_S)
        await sender.begin()
        assert [await sender.send(0, b"pear"), await sender.send(0, b"plum")] == [0, OUT_OF_ORDER]
