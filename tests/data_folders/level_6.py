"""A data folder with everything that 0.3.0 kept, `level-6.tar.xz`: the data of `level_5.py`, plus
array indexes, the global order with gaps and a group's position in it, a Kafka group, and large
Kafka transactions, of which one is open.

The node was killed, and its index files are included. `level-6.json` has its reported contents.

    PYTHONPATH=tests python -m data_folders.level_6

generated both, with that release's code. Never regenerate them: every later build must open
them.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from cute_logger.client import AsyncClient, Record, TxAppend
from cute_logger.testing.cluster import ProcessCluster
from support.builds import LEVEL_6, command_of
from support.data_folders import commit
from support.kafka import KafkaEnd, batch, kafka, of, one

from . import busy, level_5

LARGE: Final = [b"%d" % number * 500_000 for number in range(10)]
"""Values of a transaction that is too large to be held in memory."""
ORDER: Final = "school*"
NAN_RECORD: Final = b'{"name": "eve", "score": NaN}'
"""A value that 0.3.0 left out of its index on `/name`."""


async def write_large(end: KafkaEnd, topic: str) -> dict[str, Any]:
    """Write `LARGE` in a transaction that stays open; return the fields that name its producer."""
    named = {"transactional_id": topic}
    new = {"transaction_ms": 900_000, "producer_id": -1, "producer_epoch": -1}
    made = await end.ask("InitProducerId", **named, **new)
    who = named | {name: made[name] for name in ("producer_id", "producer_epoch")}
    await end.ask("AddPartitionsToTxn", **who, topics=[{"name": topic, "partitions": [0]}])
    for sequence, value in enumerate(LARGE):
        producer = made["producer_id"], made["producer_epoch"], sequence
        topics = of(topic, records=[batch(value, producer=producer, is_transactional=True)])
        sent = await end.ask("Produce", **named, acks=-1, timeout_ms=30_000, topics=topics)
        assert one(sent["topics"])["error"] == 0
    return who


async def commit_large(end: KafkaEnd, who: dict[str, Any]) -> None:
    assert (await end.ask("EndTxn", **who, commits=True))["error"] == 0


async def fill(client: AsyncClient) -> None:
    """Write indexed streams for the global order, then trim one and delete one."""
    for name in ("school", "school-trimmed", "school-deleted"):
        await client.create_stream(name)
    await client.create_index("school", "tag", "header:tags[]")
    await client.create_index("school", "item", "value:/items/*")
    await client.create_index("school", "name", "value:/name")
    await client.create_index("school", "keys", "key", kind="bloom")
    for number in range(12):
        value = json.dumps({"name": f"n{number}", "items": [number % 2, 7]}).encode()
        tags = json.dumps([f"c{number % 3}", f"s{number % 4}"])
        parts = [TxAppend(name, "x") for name in ("school-trimmed", "school-deleted")]
        await client.transact([*parts, TxAppend("school", Record(value, b"k", {"tags": tags}))])
    await client.produce("school", NAN_RECORD)
    await client.trim("school-trimmed", 5)
    await client.delete_stream("school-deleted")
    async with client.consume_log(ORDER, group="projection", on_gap="skip") as records:
        for _ in range(4):
            await anext(records)


async def facts(client: AsyncClient) -> dict[str, Any]:
    """Return the node's reported contents."""
    page = await client.read_log_page(ORDER, after=1)
    queries = ([("tag", "c1"), ("tag", "s1")], [("item", 1)], [("name", "n3")])
    return await level_5.facts(client) | {
        "order": [[each.stream, each.offset, each.index] for each in page.records],
        "gaps": [[each.stream, each.why, each.through, each.at] for each in page.gaps],
        "queries": [
            [each.offset for each in (await client.query("school", query)).records]
            for query in queries
        ],
        "large": [crc32(each.value or b"") async for each in client.read_iter("large")],
    }


async def make(scratch: Path) -> None:
    node = ProcessCluster(scratch, 1, busy.SETTINGS)
    earlier = command_of(LEVEL_6, scratch / "build")
    address = "127.0.0.1", node.http["n1"]
    try:
        await level_5.fill(node, earlier)
        async with AsyncClient(node.urls) as client, kafka(address) as end:
            await fill(client)
            for name in ("large", "open"):
                await client.create_stream(name)
            await commit_large(end, await write_large(end, "large"))
            producer = await write_large(end, "open")
            member = await join(end)
            await asyncio.sleep(2)  # a checkpoint
            await busy.write(client, 20)
            said = await facts(client)
            node.kill()
    finally:
        node.stop()
    commit("level-6", node.data_of("n1"), {"said": said, "producer": producer, "member": member})


async def join(end: KafkaEnd) -> dict[str, Any]:
    """Become the only member of a Kafka group; return the fields of its heartbeat."""
    group = {"group": "readers", "instance": None, "protocol_type": "consumer"}
    times = {"session_ms": 600_000, "rebalance_ms": 60_000}
    joining = group | times | {"protocols": [{"name": "range", "metadata": []}], "reason": None}
    member = (await end.ask("JoinGroup", member="", **joining))["member"]
    generation = (await end.ask("JoinGroup", member=member, **joining))["generation"]
    who = {"group": "readers", "instance": None, "member": member, "generation": generation}
    assignments = [{"member": member, "assignment": [b"all"]}]
    synced = await end.ask("SyncGroup", **group | who, protocol="range", assignments=assignments)
    assert synced["error"] == 0
    return who


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(make(Path(scratch)))
