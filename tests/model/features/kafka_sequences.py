"""Kafka transactions whose batches skip sequences after an abort, and overtake or repeat others."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from support.kafka import batch, kafka, of, one
from support.waiting import until

from ..contents import stamped
from ..model import Content, Partition, expect
from ..run import Run, operation
from .faults import transfer_leadership

RETRIABLE = (6, 7, 14, 16)
"""NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT, COORDINATOR_LOAD_IN_PROGRESS and NOT_COORDINATOR."""
OUT_OF_ORDER = 45
NAME = {"transactional_id": "overtaker"}


async def _attempt(run: Run, request: str, error: int = 0, **fields: Any) -> dict[str, Any] | None:
    """Send a request to the leader; return its result, or None if it has to be retried."""
    address = "127.0.0.1", run.cluster.http[await run.leader()]
    with suppress(OSError, asyncio.IncompleteReadError):
        async with kafka(address) as end:
            response = await end.ask(request, **NAME, **fields)
        result = one(response["topics"]) if "topics" in response else response
        if result["error"] not in RETRIABLE:
            expect(f"the error of {request}", result["error"], error)
            return result
    return None


async def _retry(run: Run, request: str, **fields: Any) -> dict[str, Any]:
    return await until(lambda: _attempt(run, request, **fields), request)


def _content(run: Run, partition: Partition) -> Content:
    content = run.contents.one(run.random, partition)
    return stamped(run.random, Content(content.key, content.value))


def _produce_fields(partition: Partition, content: Content, *stamp: int) -> dict[str, Any]:
    builder = DefaultRecordBatchBuilder(2, 0, True, *stamp, batch_size=1 << 24)
    builder.append(0, content.timestamp, content.key, content.value, [])
    topics = of(partition.topic, index=partition.number, records=[bytes(builder.build())])
    return {"acks": -1, "timeout_ms": 30_000, "topics": topics}


@operation(weight=0.5)
async def kafka_overtaking(run: Run) -> None:
    """Abort, and then run two more transactions, whose batches first arrive in any order."""
    random, partition = run.random, await run.partition()
    new = {"producer_id": -1, "producer_epoch": -1}
    registered = await _retry(run, "InitProducerId", transaction_ms=600_000, **new)
    holder = {field: registered[field] for field in new}
    topics = [{"name": partition.topic, "partitions": [partition.number]}]
    sequence = 0
    for commits in (False, random.random() < 0.5, True):
        contents = [_content(run, partition) for _ in range(3)]
        batches = {
            number: _produce_fields(partition, content, *holder.values(), number)
            for number, content in enumerate(contents, sequence)
        }
        await _retry(run, "AddPartitionsToTxn", **holder, topics=topics)
        arrivals = random.sample(list(batches), 2)  # the third went to a former leader
        run.note(f"{'commit' if commits else 'abort'} from {sequence}, first {arrivals}")
        acknowledged = [n for n in arrivals if await _attempt(run, "Produce", **batches[n])]
        if random.random() < 0.2:
            await transfer_leadership(run)
        for number, fields in batches.items():
            # Like librdkafka, take a batch as stored once a later one is.
            if number > max(acknowledged, default=-1):
                await _retry(run, "Produce", **fields)
        await _retry(run, "EndTxn", **holder, commits=commits)
        sequence += len(batches)
        if commits:
            run.model.write([(partition, content) for content in contents])
        else:
            sequence += random.choice([0, 4])  # some clients count batches that they never sent


@operation(weight=0.5)
async def kafka_reused_sequence(run: Run) -> None:
    """Repeat a batch's sequence with another record, and commit after a topic's deletion."""
    partition, side = await run.partition(), f"side-{len(run.steps)}"
    new = {"producer_id": -1, "producer_epoch": -1}
    registered = await _retry(run, "InitProducerId", transaction_ms=600_000, **new)
    holder = {field: registered[field] for field in new}
    topics = [{"name": partition.topic, "partitions": [partition.number]}]
    await _retry(run, "AddPartitionsToTxn", **holder, topics=topics)
    content = _content(run, partition)
    other = stamped(run.random, Content(content.key, b"other than " + (content.value or b"")[:9]))
    first = _produce_fields(partition, content, *holder.values(), 0)
    await _retry(run, "Produce", **first)
    reused = _produce_fields(partition, other, *holder.values(), 0)
    await _retry(run, "Produce", error=OUT_OF_ORDER, **reused)
    await _retry(run, "Produce", **first)  # the transaction may commit again
    await run.log.create_stream(side)
    records = [batch(b"dropped", producer=(*holder.values(), 0), is_transactional=True)]
    await _retry(run, "Produce", **first | {"topics": of(side, records=records)})
    await run.log.delete_stream(side)
    await _retry(run, "EndTxn", **holder, commits=True)
    run.model.write([(partition, content)])
