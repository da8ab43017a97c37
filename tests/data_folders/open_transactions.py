"""A data folder of level 5 with open Kafka transactions, `open-transactions.tar.xz`.

At that level a transaction's writes were only in the leader's memory, and the log recorded that it
was open. Two producers have each committed one transaction and left the next open: the first before
the node's checkpoint, the second after it. A third is idle, and the stream `orders` is empty. The
node was killed. `open-transactions.json` has the fields that name each producer.

    PYTHONPATH=tests python -m data_folders.open_transactions

generated both, with the code of 0.2.0. Never regenerate them: every later build must open them.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import HOST, ProcessCluster, Site
from support.builds import LEVEL_5, command_of
from support.data_folders import commit
from support.kafka import KafkaEnd, batch, kafka, of, one
from support.processes import http

NAME: Final = "open-transactions"


async def register(end: KafkaEnd, name: str) -> dict[str, Any]:
    """Register a transactional producer, and return the fields that name it in each request."""
    named = {"transactional_id": name}
    new = {"transaction_ms": 900_000, "producer_id": -1, "producer_epoch": -1}
    made = await end.ask("InitProducerId", **named, **new)
    assert made["error"] == 0
    return named | {field: made[field] for field in ("producer_id", "producer_epoch")}


async def write(end: KafkaEnd, who: dict[str, Any], sequence: int) -> list[int]:
    """Add a record and an offset to the producer's transaction; return each request's error code.

    The topic and the group are named like the producer. The value is the sequence, and the offset
    is one higher.
    """
    name = who["transactional_id"]
    producer = who["producer_id"], who["producer_epoch"], sequence
    records = of(name, records=[batch(b"%d" % sequence, producer=producer, is_transactional=True)])
    offsets = of(name, offset=sequence + 1, leader_epoch=-1, metadata="")
    outsider = {"group": name, "generation": -1, "member": "", "instance": None}
    responses = [
        await end.ask("AddPartitionsToTxn", **who, topics=[{"name": name, "partitions": [0]}]),
        await end.ask("Produce", transactional_id=name, acks=-1, timeout_ms=30_000, topics=records),
        await end.ask("AddOffsetsToTxn", **who, group=name),
        await end.ask("TxnOffsetCommit", **who, **outsider, topics=offsets),
    ]
    return [(each if "error" in each else one(each["topics"]))["error"] for each in responses]


async def finish(end: KafkaEnd, who: dict[str, Any], *, commits: bool) -> int:
    """End the producer's transaction, and return the error code."""
    return (await end.ask("EndTxn", **who, commits=commits))["error"]


async def leave_open(client: AsyncClient, end: KafkaEnd, name: str) -> dict[str, Any]:
    """Commit one transaction and leave the next open; return the fields that name the producer."""
    await client.create_stream(name)
    who = await register(end, name)
    assert not any(await write(end, who, 0))
    assert await finish(end, who, commits=True) == 0
    assert not any(await write(end, who, 1))
    return who


async def make(scratch: Path) -> None:
    site = Site(HOST, scratch, command_of(LEVEL_5))
    node = ProcessCluster(scratch, 1, ("--checkpoint-period=1h",), {"n1": site})
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client, kafka((HOST, node.http["n1"])) as end:
            first = await leave_open(client, end, "checkpointed")
            assert (await http("GET", f"{node.urls[0]}/v1/backup/checkpoint"))[0] == 200
            second = await leave_open(client, end, "logged")
            await client.create_stream("orders")
            idle = await register(end, "till")
            node.kill()
    finally:
        node.stop()
    commit(NAME, node.data_of("n1"), {"open": [first, second], "idle": idle})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(make(Path(scratch)))
