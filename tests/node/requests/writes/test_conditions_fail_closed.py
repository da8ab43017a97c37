"""Conditions on replaced streams, on topics with partitions, and during a bulk load."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator

import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    InvalidRequest,
    NoMatch,
    OffsetTrimmed,
    TxAppend,
    Unchanged,
)
from cute_logger.replication.api import conditions
from cute_logger.replication.model.types import Append, NoRecord
from cute_logger.replication.streams.search.searches import Searches
from cute_logger.storage.batches import kafka
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.record import Record, encode_records
from support.kafka_batches import PACKED, forged, kafka_batch

from ...topics.helpers import held_queue, queued

pytestmark = pytest.mark.slow

KINDS = [Unchanged("k", -1), NoMatch("by-key", "k", -1), NoMatch.any({"by-key": "k"})]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as client:
        yield client


async def create(log: AsyncClient, *values: str, partitions: int | None = None) -> None:
    await log.create_stream("s", partitions=partitions)
    await log.create_index("s", "by-key", "key")
    if values:
        await log.produce("s", [*values])


async def check_refused(log: AsyncClient, only_if, **facts: object) -> None:
    """Check the refusal of an append and of a transaction."""
    with pytest.raises(ConditionFailed) as caught:
        await log.produce("s", "v", key="k", only_if=only_if)
    assert facts.items() <= caught.value.facts.items()
    with pytest.raises(ConditionFailed) as caught:
        await log.transact([TxAppend("s", "v"), TxAppend("s", "v", only_if=only_if)])
    assert (facts | {"part_index": 1}).items() <= caught.value.facts.items()


# ---- the stream's identity


async def test_condition_from_a_read_fails_on_a_new_stream(log) -> None:
    await create(log, "a", "b")
    seen = await log.query("s", {"by-key": "k"})
    old = seen.condition.stream_id
    await log.produce("s", "c", only_if=seen.condition)
    await log.transact([TxAppend("s", "d", only_if=[seen.condition, Unchanged("k", -1)])])
    await log.delete_stream("s")
    await create(log, *"vwxyz")
    new = (await log.stream("s")).id
    for stale in seen.condition, Unchanged("k", 1, old), NoMatch("by-key", "k", -1, old):
        await check_refused(log, stale, actual=-1, id=new)
    with pytest.raises(ConditionFailed):
        await log.produce("s", "v", only_if=[Unchanged("k", 1, old), Unchanged("k", 1, new)])
    fresh = await log.query("s", {"by-key": "k"})
    assert (await log.produce("s", "v", only_if=fresh.condition)).first_offset == 5


async def test_stream_id_guards_the_next_offset_over_http(node) -> None:
    def sent(stream_id: str) -> dict[str, object]:
        return {"records": [{"value": "v"}], "if": {"offset": 1, "stream_id": stream_id}}

    ids, path = [], "/v1/streams/s/records"
    for name in "other", "s":
        await node.create(name)
        ids.append((await node.append(name, "a"))["id"])
    await node.call("POST", "/v1/streams/s/trim", status=200, json={"before": 1})
    problem = await node.refused("POST", path, "condition_failed", json=sent(ids[0]))
    assert (problem["actual"], problem["id"]) == (-1, ids[1])
    for outer, inner in ids, ids[::-1]:
        both = {"stream_id": outer, "unchanged": {"key": "k", "since": 0, "stream_id": inner}}
        await node.refused("POST", path, "condition_failed", json=sent(outer) | {"if": both})
    await node.call("POST", path, status=200, json=sent(ids[1]))


# ---- partitions


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_condition_without_an_offset_covers_all_partitions(log, is_indexed: bool) -> None:
    await create(log, partitions=3)
    if is_indexed:
        await log.create_index("s@2", "keys", "key")
        await log.create_index("s@2", "by-key", "header:other", replace=True)
    await log.produce("s@2", "v", key="another")
    await log.produce("s", "v", only_if=KINDS)
    await log.produce("s@2", "v", key="k")
    for condition in KINDS:
        await check_refused(log, condition, actual=1, stream="s@2")
    await log.trim("s@2", 2)
    with pytest.raises(OffsetTrimmed):
        await log.produce("s", "v", only_if=KINDS[0])


async def test_partitioner_none_limits_a_condition_to_the_named_partition(log) -> None:
    await create(log, partitions=3)
    await log.alter_stream("s", {"partitioner": "none"})
    for name in "s@1", "s@2", "s@0":
        await log.produce(name, "v", key="k", only_if=Unchanged("k", -1))
    seen = await log.query("s@0", {"by-key": "k"})
    await log.produce("s@0", "v", key="k", only_if=seen.condition)
    await log.produce("s@0", "v", key="k", only_if=Unchanged("k", 1))


async def test_id_of_one_condition_does_not_limit_another_to_one_partition(log) -> None:
    await create(log, partitions=3)
    await log.produce("s@2", "v", key="k")
    seen = await log.query("s@0", {"by-key": "k"})
    for condition in KINDS:
        with pytest.raises(ConditionFailed, match="s@2"):
            await log.produce("s", "v", only_if=[seen.condition, condition])
        with pytest.raises(ConditionFailed, match="s@2"):
            await log.transact([TxAppend("s", "v", only_if=[seen.condition, condition])])
    assert (await log.count("s")).total == 1
    await log.delete_stream("s")
    await create(log)
    await check_refused(log, [seen.condition, Unchanged("new", -1)], actual=-1)


async def test_partition_added_while_the_append_is_in_flight_is_checked(node, log) -> None:
    await create(log)
    writes, body = node.replica.writes, encode_records([Record(b"v", b"k")])
    unique = {"records": [{"value": "v"}], "if": {"unchanged": {"key": "k", "since": -1}}}
    path = "/v1/streams/s/records"
    with held_queue(node):
        requests = [
            await queued(node, writes.add_partitions("s", 2, timeout_s=60)),
            await queued(node, writes.append(Append("s@1", body, 1, 1), timeout_s=60)),
            await queued(node, node.refused("POST", path, "condition_failed", json=unique)),
        ]
    *_, problem = await asyncio.gather(*requests)
    assert (problem["actual"], problem["stream"]) == (0, "s@1")


async def test_look_ups_in_partitions_are_bounded(log, monkeypatch) -> None:
    monkeypatch.setattr(conditions, "PARTITION_VALUES_MAX", 5)
    await create(log, partitions=3)
    await log.produce("s", "v", only_if=KINDS)  # empty partitions need no look-up
    await log.transact([TxAppend("s@1", "v"), TxAppend("s@2", "v")])
    with pytest.raises(InvalidRequest, match="all partitions of s"):
        await log.produce("s", "v", only_if=KINDS)
    await log.produce("s", "v", only_if=KINDS[:2])


# ---- work and errors


@pytest.mark.parametrize("compression", [0, 4])
async def test_bulk_load_is_not_decoded_on_the_loop(node, monkeypatch, compression: int) -> None:
    count, writers = 5_000, 20
    body = kafka_batch([(1, b"import-%d" % each, b"v" * 40, []) for each in range(count)])
    if compression:
        packed = PACKED[compression](body[kafka.KAFKA_HEADER_SIZE :])
        body = forged(body, records=packed, attributes=compression)
    decoded, decode, loop_thread = Counter[bool](), kafka._rows_of, threading.get_ident()

    def counted(*args):
        rows = decode(*args)
        decoded[threading.get_ident() == loop_thread] += len(rows[0])
        return rows

    async def write(key: bytes):
        unique = (NoRecord.with_value(key, -1),)
        append = Append("s", encode_records([Record(b"v", key)]), 1, 1, conditions=unique)
        return await node.replica.writes.append(append, timeout_s=60)

    monkeypatch.setattr(kafka, "_rows_of", counted)
    await node.create("s")
    load = node.replica.writes.append(Append("s", body, count, 1, codec=CODEC_KAFKA), timeout_s=60)
    keys = [b"in flight %d" % each for each in range(writers)]
    await asyncio.gather(load, *map(write, keys))
    await asyncio.gather(*(write(b"applied %d" % each) for each in range(writers)))
    assert decoded[True] == 0
    assert decoded[False] <= 4 * count
    with pytest.raises(Exception, match="offset 4999"):
        await write(b"import-4999")


async def test_error_in_the_first_check_refuses_the_append(log, monkeypatch) -> None:
    await create(log)
    with monkeypatch.context() as patch:
        patch.setattr(Searches, "skip_on_loop", lambda *args: 1 / 0)
        with pytest.raises(ConditionFailed, match="ZeroDivisionError"):
            await log.produce("s", "v", only_if=KINDS[0], timeout=5)
    assert (await log.produce("s", "v", only_if=KINDS[0])).first_offset == 0
