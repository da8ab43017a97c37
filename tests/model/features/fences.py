"""Fences: a replaced producer, and the transaction of a replaced group member, write nothing."""

from __future__ import annotations

import asyncio
from typing import Any

from cute_logger.replication.state.producers import PRODUCERS_MAX
from support.extent import IS_WHOLE
from support.kafka import KafkaEnd, batch, kafka, of, one

from ..model import expect, require
from ..run import Run, eventually, operation

INVALID_PRODUCER_ID_MAPPING = 49
_AT_ONCE = 50


async def _register(run: Run, name: str) -> dict[str, int]:
    async def post() -> dict[str, int]:
        url = f"{run.cluster.url(run.node())}/v1/producers"
        async with run.http.post(url, json={"name": name}) as response:
            require(response.status == 200, f"registration: {await response.text()}")
            return await response.json()

    return await eventually(post)


@operation(weight=0.5)
async def append_as_a_replaced_producer(run: Run) -> None:
    """In a long run, the name is first evicted by as many other names as the table holds."""
    partition, old = await run.partition(), await _register(run, "replaced")
    await _register(run, "replaced")
    if IS_WHOLE and not run.notes.get("names"):
        run.notes["names"] = True
        for first in range(0, PRODUCERS_MAX, _AT_ONCE):
            names = (f"name-{first + number}" for number in range(_AT_ONCE))
            await asyncio.gather(*(_register(run, name) for name in names))
    body = {"records": [{"key": "k", "value": "stale"}], "producer": old | {"sequence": 0}}

    async def is_refused() -> None:
        url = f"{run.cluster.url(run.node())}/v1/streams/{partition.name}/records"
        async with run.http.post(url, json=body) as response:
            problem = await response.json(content_type=None)
        expect("append of a replaced producer", problem.get("code"), "producer_fenced")

    await eventually(is_refused)


async def _join(end: KafkaEnd) -> dict[str, Any]:
    """Join as the only instance of a static group, and return the fields of that member."""
    who = {"group": "taken-over", "instance": "only", "member": ""}
    timeouts = {"session_ms": 600_000, "rebalance_ms": 600_000}
    protocols = {"protocol_type": "model", "protocols": [{"name": "p", "metadata": [b""]}]}
    joined = await end.ask("JoinGroup", **who, **timeouts, **protocols)
    who |= {name: joined[name] for name in ("member", "generation")}
    synced = await end.ask("SyncGroup", **who, assignments=[])
    expect("errors of joining", (joined["error"], synced["error"]), (0, 0))
    return who


@operation(weight=0.5)
async def commit_after_a_takeover(run: Run) -> None:
    partition = await run.partition(lambda each: not each.compacts)
    name = {"transactional_id": "former-owner"}

    async def is_refused() -> None:
        async with kafka(("127.0.0.1", run.cluster.http[await run.leader()])) as end:
            member = await _join(end)
            made = await end.ask("InitProducerId", **name, transaction_ms=600_000, producer_id=-1)
            holder = {key: made[key] for key in ("producer_id", "producer_epoch")}
            data = batch(b"stale", producer=(*holder.values(), 0), is_transactional=True)
            records = of(partition.topic, index=partition.number, records=[data])
            offsets = of(partition.topic, index=partition.number, offset=0)
            held = [
                await end.ask("Produce", **name, acks=-1, timeout_ms=30_000, topics=records),
                await end.ask("TxnOffsetCommit", **name, **holder, **member, topics=offsets),
            ]
            expect("errors of the writes", [one(each["topics"])["error"] for each in held], [0, 0])
            successor = await _join(end)
            ended = await end.ask("EndTxn", **name, **holder, commits=True)
            await end.ask("LeaveGroup", group=successor["group"], members=[successor])
            await end.ask("DeleteGroups", groups=[successor["group"]])
        expect("commit after a takeover", ended["error"], INVALID_PRODUCER_ID_MAPPING)

    await eventually(is_refused)
