"""Kafka's protocol: producers, transactions of any size, partitions, and Fetch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.errors import KafkaConnectionError, KafkaError
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords

from support.kafka import kafka, of, one
from support.waiting import until

from ..compare import View, reader
from ..contents import stamped
from ..model import Content, Difference, Partition, Row, expect, require
from ..run import Run, eventually, operation
from .reads import rows

NOT_LEADER = 6
INVALID_PARTITIONS = 37
LARGE_BYTES = 4_400_000
"""A transaction size that exceeds the in-memory limit, and so needs a staging stream."""


@asynccontextmanager
async def _producer(run: Run, **options: Any) -> AsyncIterator[AIOKafkaProducer]:
    """Start a producer, retrying if a node is killed meanwhile, because aiokafka does not."""
    for is_last in (False, True):
        producer = AIOKafkaProducer(
            bootstrap_servers=[url.removeprefix("http://") for url in run.cluster.urls],
            enable_idempotence=True,
            retry_backoff_ms=20,
            **options,
        )
        try:
            await producer.start()
            break
        except KafkaError as error:
            await producer.stop()
            if is_last or not isinstance(error.__cause__, KafkaConnectionError):
                raise
    try:
        yield producer
    finally:
        await producer.stop()


def _compression(run: Run) -> str | None:
    return run.random.choice([None, "gzip", "snappy", "lz4", "zstd"])


def _as_bytes(pairs: Any) -> tuple:
    return tuple((name, each.encode() if isinstance(each, str) else each) for name, each in pairs)


async def _send(producer: AIOKafkaProducer, parts: list[tuple[Partition, Content]]) -> list[int]:
    sent = [
        await producer.send(
            partition.topic,
            content.value,
            content.key,
            partition.number,
            content.timestamp,
            list(_as_bytes(content.pairs)),
        )
        for partition, content in parts
    ]
    return [metadata.offset for metadata in await asyncio.gather(*sent)]


async def _some_parts(run: Run, count: int) -> list[tuple[Partition, Content]]:
    partitions = [await run.partition() for _ in range(count)]
    return [(each, stamped(run.random, one)) for each in partitions for one in run.some(each)]


@operation(weight=3, is_retried=True)
async def kafka_produce(run: Run) -> None:
    parts = await _some_parts(run, 1)
    end = parts[0][0].end
    async with _producer(run, compression_type=_compression(run)) as producer:
        offsets = await _send(producer, parts)
    expect("offsets from Kafka", offsets, list(range(end, end + len(parts))))
    run.model.write(parts)


@operation()
async def kafka_produce_and_leave(run: Run) -> None:
    """Send records with `acks=0`, and close the connection at once."""
    parts = await _some_parts(run, 1)
    partition, leader = parts[0][0], await run.leader()
    async with kafka(("127.0.0.1", run.cluster.http[leader])) as end:
        for _, each in parts:
            builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, batch_size=1 << 24)
            builder.append(0, each.timestamp, each.key, each.value, list(_as_bytes(each.pairs)))
            topics = of(partition.topic, index=partition.number, records=[bytes(builder.build())])
            end.send("Produce", acks=0, timeout_ms=30_000, topics=topics)
        end.writer.close()
        await end.writer.wait_closed()
    run.model.write(parts)

    async def is_stored() -> bool:
        return (await run.log.stream(partition.name)).high_watermark >= partition.end

    await until(is_stored, "the records of a producer that has left")


async def _transact(run: Run, parts: list[tuple[Partition, Content]], **options: Any) -> None:
    """Send records and an offset in a transaction, then commit or abort it.

    Sometimes another writer appends to the same partition while the transaction is open.
    """
    read, commits = await run.partition(), run.random.random() < 0.8
    offset = run.random.randint(0, read.end)
    run.note("commit" if commits else "abort")
    async with _producer(run, transactional_id="till", **options) as producer:
        await producer.begin_transaction()
        await _send(producer, parts)
        offsets = {TopicPartition(read.topic, read.number): offset}
        await producer.send_offsets_to_transaction(offsets, "copiers")
        if run.random.random() < 0.3:
            await run.append(parts[0][0], run.some(parts[0][0]))
        await _check_listings(run, parts[0][0], "Ongoing")
        await (producer.commit_transaction() if commits else producer.abort_transaction())
    if commits:
        run.model.write(parts)
        read.offsets["copiers"] = offset
    await _check_listings(run, parts[0][0], "CompleteCommit" if commits else "CompleteAbort")


async def _check_listings(run: Run, partition: Partition, state: str) -> None:
    """Check ListTransactions and DescribeProducers for the transaction that wrote `partition`."""
    topics = [{"name": partition.topic, "partitions": [partition.number]}]
    filters = {"states": [], "producer_ids": [], "pattern": "till"}

    async def check() -> None:
        try:
            async with kafka(("127.0.0.1", run.cluster.http[await run.leader()])) as end:
                listed = await end.ask("ListTransactions", **filters)
                described = one((await end.ask("DescribeProducers", topics=topics))["topics"])
        except (OSError, asyncio.IncompleteReadError) as error:  # a fault may hit the leader
            raise Difference(f"no listing from the leader: {error!r}") from error
        expect("ListTransactions", [row["state"] for row in listed["transactions"]], [state])
        offsets = {row["producer_id"]: row["transaction_offset"] for row in described["producers"]}
        offset = offsets.get(listed["transactions"][0]["producer_id"])
        expect("DescribeProducers", offset, partition.end if state == "Ongoing" else -1)

    await eventually(check)


@operation(weight=2, is_retried=True)
async def kafka_transaction(run: Run) -> None:
    await _transact(run, await _some_parts(run, 2), compression_type=_compression(run))


@operation(weight=0.1, is_retried=True)
async def kafka_large_transaction(run: Run) -> None:
    parts = await _some_parts(run, 2)
    partition = parts[0][0]
    fillers = (run.contents.filler(run.random, partition, LARGE_BYTES // 20) for _ in range(20))
    await _transact(run, parts + [(partition, stamped(run.random, each)) for each in fillers])


@operation(weight=0.5)
async def add_partition(run: Run) -> None:
    partition = await run.partition(
        lambda each: len(run.model.topic(each.topic)) < 3 and not each.compacts
    )
    await extend_topic(run, partition)


async def extend_topic(run: Run, partition: Partition) -> None:
    """Add one partition to the topic of `partition`."""
    count, after = len(run.model.topic(partition.topic)) + 1, await run.applied_index()
    topics = [{"name": partition.topic, "partition_count": count, "assignments": None}]

    async def add() -> None:
        async with kafka(("127.0.0.1", run.cluster.http[await run.leader()])) as end:
            options = {"timeout_ms": 30_000, "only_check": False}
            (result,) = (await end.ask("CreatePartitions", topics=topics, **options))["topics"]
        require(result["error"] in (0, INVALID_PARTITIONS), f"CreatePartitions: {result}")

    await eventually(add)
    await run.note_added_partitions(partition.topic, count, after)


@reader
async def fetch(view: View) -> None:
    """Read with Fetch from the leader, or from a follower as a consumer in its rack."""
    async with kafka(("127.0.0.1", view.run.cluster.http[view.node])) as end:
        for partition, kept in view.kept.items():
            start = offset = view.random.randint(view.starts[partition], partition.end)
            bytes_max, found = view.random.choice([1, 20_000, 1 << 20]), []
            while offset < partition.end:
                result = await _fetch(end, partition, offset, bytes_max, view.node)
                if result["error"] == NOT_LEADER:
                    return
                got = (result["error"], result["high_watermark"])
                expect(f"Fetch of {partition.name} at {offset}", got, (0, partition.end))
                fetched, next_offset = _decoded(result["records"])
                require(next_offset > offset, f"Fetch of {partition.name} is stuck at {offset}")
                found += [row for row in fetched if row.offset >= offset]
                offset = next_offset
            expected = [row._replace(pairs=_as_bytes(row.pairs)) for row in rows(kept, start)]
            expect(f"Fetch of {partition.name} from {start}", found, expected)
            view.run.counts["records fetched"] += len(found)


async def _fetch(
    end: Any, partition: Partition, offset: int, bytes_max: int, rack: str
) -> dict[str, Any]:
    wanted = {"index": partition.number, "offset": offset, "bytes_max": bytes_max}
    response = await end.ask(
        "Fetch",
        11,
        replica=-1,
        wait_ms=0,
        bytes_min=0,
        bytes_max=bytes_max,
        isolation=1,
        session=0,
        topics=[{"name": partition.topic, "partitions": [wanted | {"log_start_offset": -1}]}],
        forgotten=[],
        rack=rack,
    )
    return one(response["topics"])


def _decoded(data: bytes) -> tuple[list[Row], int]:
    """Return the records as aiokafka decodes them, and the offset after the last batch."""
    batches, found, next_offset = MemoryRecords(bytes(data)), [], 0
    while batch := batches.next_batch():
        require(batch.validate_crc(), "a fetched batch has a wrong checksum")
        found += [Row(r.offset, r.key, r.value, tuple(r.headers), r.timestamp) for r in batch]
        next_offset = batch.next_offset
    return found, next_offset
