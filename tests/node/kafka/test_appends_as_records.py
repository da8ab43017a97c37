"""Batches from Kafka clients are ordinary records to a stream's other readers."""

from __future__ import annotations

import asyncio
import gzip
import json
import threading
import zlib

import pytest

from cute_logger.commands.cli.main import run
from cute_logger.node.requests.writes.kafka_appends import kafka_append
from cute_logger.replication.errors import (
    InvalidRequest,
    OutOfOrderSequence,
    RecordTooLarge,
)
from cute_logger.replication.model.types import OffsetCommit, Receipt
from cute_logger.replication.state.producers import TransactionState
from cute_logger.storage.batches.batch import BODY_BYTES_MAX, parse_batch
from cute_logger.storage.batches.codec import CODEC_NONE
from cute_logger.storage.batches.kafka import (
    KAFKA_HEADER_SIZE,
    MESSAGE_TOO_LARGE,
    UNREADABLE,
    parse_kafka_batch,
)
from cute_logger.storage.batches.kafka_batch import kafka_parts
from support.kafka import kafka, of, one
from support.kafka_batches import PACKED, forged, kafka_batch

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"
KEYED = kafka_batch([(1, b"a", b"apples", []), (2, b"b", b"pears", [])])
NONSENSE = forged(KEYED, records=b"nonsense" * 3)


@pytest.fixture
async def orders(node):
    await node.create("orders")
    return node


async def append(node, data: bytes, stream: str = "orders") -> Receipt:
    config = node.replica.reads.stream(stream).config
    sent = kafka_append(stream, parse_kafka_batch(data), config)
    return await node.replica.writes.append(sent, timeout_s=60)


async def test_http_reads_kafka_batches_before_and_after_a_restart(orders) -> None:
    await orders.append("orders", "first")
    receipt = await append(orders, KEYED)
    assert (receipt.first_offset, receipt.last_offset, receipt.count) == (1, 2, 2)
    await append(orders, NONSENSE)
    for _ in range(2):
        records = (await orders.read("orders"))["records"]
        assert [each["offset"] for each in records] == [0, 1, 2, 3, 4]
        assert [each["value"] for each in records] == ["first", "apples", "pears", None, None]
        assert [each["key"] for each in records] == [None, "a", "b", None, None]
        assert records[4]["headers"] == {UNREADABLE: "records"}
        down = (await orders.read("orders", order="desc", limit=3))["records"]
        assert down == records[:1:-1]
        assert (await orders.read("orders", key="b"))["records"] == [records[2]]
        batches = (await orders.replica.reads.read("orders", 1, bytes_max=1 << 20)).batches
        assert [b"".join(kafka_parts(each))[16:] for each in batches] == [KEYED[16:], NONSENSE[16:]]
        await orders.restart()


async def test_compressed_batch_is_decompressed_on_another_thread(orders, monkeypatch) -> None:
    threads = []
    unpacks = zlib.decompressobj

    def noted(bits: int) -> object:
        threads.append(threading.current_thread())
        return unpacks(bits)

    monkeypatch.setattr(zlib, "decompressobj", noted)
    await append(
        orders, forged(KEYED, records=gzip.compress(KEYED[KAFKA_HEADER_SIZE:]), attributes=1)
    )
    threads.clear()
    records = (await orders.read("orders"))["records"]
    assert [each["value"] for each in records] == ["apples", "pears"]
    assert threads
    assert threading.main_thread() not in threads


async def test_indexes_find_kafka_records(orders) -> None:
    index = "/v1/streams/orders/indexes/by-key"
    await append(orders, KEYED)
    await orders.call("PUT", index, status=201, json={"kind": "btree", "on": "key"})
    for data in (NONSENSE, KEYED):
        await append(orders, data)
    async with asyncio.timeout(60):
        while (await orders.call("GET", index, status=200))["coverage"] < 1:
            await asyncio.sleep(0.01)
    search = "/v1/streams/orders/search?index=by-key&eq=b"
    found = (await orders.call("GET", search, status=200))["records"]
    assert [(each["offset"], each["value"]) for each in found] == [(1, "pears"), (5, "pears")]


async def test_cute_log_verifies_and_dumps_kafka_batches(orders, capsys) -> None:
    for data in (KEYED, NONSENSE):
        await append(orders, data)
    await orders.replica.stop()
    folder = orders.config.data
    assert run(["log", "verify", folder]) == 0
    assert "sound" in capsys.readouterr().out
    assert run(["log", "dump", folder, "--stream", "orders", "--json"]) == 0
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(row["offset"], row["count"], row["codec"]) for row in rows] == [
        (0, 2, "kafka"),
        (2, 2, "kafka"),
    ]


async def test_batch_readers_get_kafka_batches_in_native_format(orders) -> None:
    await append(orders, KEYED)
    headers = {"Accept": "application/vnd.cute.batch"}
    async with orders.http.get(orders.url(RECORDS), headers=headers) as response:
        batch = parse_batch(await response.read())
    assert batch.codec == CODEC_NONE
    assert [each.value for each in batch.records()] == [b"apples", b"pears"]


async def test_batch_page_is_limited_by_decompressed_size(orders) -> None:
    """A small Kafka batch may decompress to a large size."""
    plain = kafka_batch([(1, None, bytes(1 << 20), [])])
    packed = gzip.compress(plain[KAFKA_HEADER_SIZE:])
    for _ in range(5):
        await append(orders, forged(plain, records=packed, attributes=1))
    headers = {"Accept": "application/vnd.cute.batch"}
    url = orders.url(f"{RECORDS}?max_bytes={5 << 19}")
    async with orders.http.get(url, headers=headers) as response:
        assert response.status == 200
        assert 2 << 20 < len(await response.read()) <= 5 << 19
    assert orders.context.responses.taken == 0


async def test_a_compacted_stream_takes_only_records_with_keys(node) -> None:
    await node.create("state", **{"cleanup.policy": "compact"})
    await append(node, KEYED, "state")
    for data in (kafka_batch(), NONSENSE):
        with pytest.raises(InvalidRequest, match="no key"):
            await append(node, data, "state")


async def test_message_size_limit_applies_to_the_batch(node) -> None:
    await node.create("small", **{"max.message.bytes": 1024})
    many = kafka_batch([(1, None, bytes(100), [])] * 10)
    with pytest.raises(RecordTooLarge) as refused:
        await append(node, many, "small")
    assert refused.value.facts["limit_bytes"] == 1024
    assert (await append(node, KEYED, "small")).first_offset == 0


async def test_duplicate_batch_gets_its_original_offset(orders) -> None:
    producer, epoch = await orders.replica.producers.register(None, timeout_s=60)
    records = [(1, b"a", b"apples", []), (2, b"b", b"pears", [])]
    for at in range(3):
        data = kafka_batch(records, producer=(producer, epoch, 2 * at))
        assert (await append(orders, data)).first_offset == 2 * at
        assert (await append(orders, data)).duplicate
    with pytest.raises(OutOfOrderSequence):
        await append(orders, kafka_batch(records, producer=(producer, epoch, 8)))


async def test_a_transaction_is_written_at_once_or_never(orders) -> None:
    producers, groups = orders.replica.producers, orders.replica.groups
    transactions = orders.replica.open_transactions
    holder = await producers.register("till", is_kafka=True, transaction_ms=600_000, timeout_s=60)
    assert producers.state(holder) is TransactionState.NONE
    batch = parse_kafka_batch(kafka_batch(producer=(*holder, 0), is_transactional=True))
    held = kafka_append("orders", batch, {})
    epoch = orders.replica.reads.find("orders").epochs.first
    place = OffsetCommit("g", "orders", 1, metadata="a note", leader_epoch=epoch)
    await transactions.hold(holder, 0, held, timeout_s=60)
    await transactions.hold_offsets(holder, [place], None, timeout_s=60)
    assert orders.replica.reads.stream("orders").high_watermark == 0
    await transactions.end(holder, commits=True, is_begun=True, timeout_s=60)
    assert producers.state(holder) is TransactionState.COMMITTED
    (position,) = groups.info("g").streams
    assert (position.offset, position.metadata, position.leader_epoch) == (1, "a note", epoch)
    assert orders.replica.reads.stream("orders").high_watermark == 3
    await groups.forget_offset("g", "orders", timeout_s=60)


async def test_partitions_are_streams_for_http(node) -> None:
    await node.replica.writes.create_stream("Orders", {}, partitions=2, timeout_s=60)
    await node.append("Orders@1", "x")
    assert (await node.read("Orders@1"))["records"][0]["value"] == "x"
    await node.refused("DELETE", "/v1/streams/Orders@1", "invalid_request")
    await node.replica.writes.add_partitions("Orders", 3, timeout_s=60)
    names = [
        each["name"] for each in (await node.call("GET", "/v1/streams", status=200))["streams"]
    ]
    assert names == ["Orders", "Orders@1", "Orders@2"]
    await node.call("DELETE", "/v1/streams/Orders", status=204)
    assert (await node.call("GET", "/v1/streams", status=200))["streams"] == []


def expanding(size: int, producer: tuple[int, int, int] = (-1, -1, -1)) -> bytes:
    """Return a small zstd batch with the key `a` and the id 1, whose values take `size` bytes."""
    records = [(1, b"a", b'{"id": 1}', []), (1, b"b", bytes(size - 9), [])]
    plain = kafka_batch(records, producer)
    return forged(plain, records=PACKED[4](plain[KAFKA_HEADER_SIZE:]), attributes=4)


async def produce(node, data: bytes) -> dict[str, object]:
    async with kafka(node.config.http) as end:
        asked = {"transactional_id": None, "acks": -1, "timeout_ms": 60_000}
        return one(
            (await end.ask("Produce", 8, **asked, topics=of("orders", records=[data])))["topics"]
        )


async def define_index(node, kind: str = "btree") -> None:
    index = {"kind": kind, "on": "value:/id"}
    await node.call("PUT", "/v1/streams/orders/indexes/id", status=201, json=index)


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_a_stream_that_needs_the_records_refuses_a_batch_that_expands_too_far(
    node, is_compacted: bool
) -> None:
    await node.create("orders", **{"cleanup.policy": "compact" if is_compacted else "delete"})
    if not is_compacted:
        await define_index(node)
    # The second fits, but would not with the offsets that compaction adds to its records.
    for size in BODY_BYTES_MAX + 1, BODY_BYTES_MAX - 25:
        answer = await produce(node, expanding(size))
        assert answer["error"] == MESSAGE_TOO_LARGE
        assert "too large when decompressed" in answer["message"]
    assert (await produce(node, expanding(BODY_BYTES_MAX - 200)))["offset"] == 0
    assert (await node.read("orders", limit=1))["records"][0]["key"] == "a"


async def test_duplicate_of_an_oversized_batch_from_before_the_index_gets_its_offset(
    orders,
) -> None:
    async with kafka(orders.config.http) as end:
        told = await end.ask("InitProducerId", 1, transactional_id=None, transaction_ms=60_000)
    data = expanding(BODY_BYTES_MAX + 1, (told["producer_id"], told["producer_epoch"], 0))
    assert (await produce(orders, data))["offset"] == 0
    await define_index(orders)
    answer = await produce(orders, data)
    assert (answer["error"], answer["offset"]) == (0, 0)


@pytest.mark.parametrize("is_large", [False, True])
async def test_no_condition_holds_over_records_that_cannot_be_decoded(orders, is_large) -> None:
    await orders.append("orders", "first")
    await produce(orders, expanding(BODY_BYTES_MAX + 1) if is_large else NONSENSE)
    await define_index(orders)

    def body(after: int, name: str) -> dict[str, object]:
        conditions = {
            "no_match": {"index": "id", "eq": 1, "after": after},
            "unchanged": {"key": "a", "since": after},
        }
        return {"records": [{"value": "v"}], "if": {name: conditions[name]}}

    for name in "no_match", "unchanged":
        problem = await orders.refused("POST", RECORDS, "condition_failed", json=body(-1, name))
        assert problem["actual"] == 1
        await orders.call("POST", RECORDS, status=200, json=body(2, name))


async def test_an_index_reports_the_records_that_it_cannot_decode(orders, caplog) -> None:
    await produce(orders, expanding(BODY_BYTES_MAX + 1))
    await define_index(orders)
    await orders.until(lambda: orders.replica.measures.derived_work_errors["index"])
    assert "of stream orders" in caplog.text
    assert "the batch at offset 0 cannot be decoded (too large)" in caplog.text


async def test_condition_on_all_partitions_fails_on_placeholders_in_any(node) -> None:
    await node.call("PUT", "/v1/streams/orders", status=201, json={"partitions": 2})
    await append(node, NONSENSE, "orders@1")
    body = {"records": [{"value": "v"}], "if": {"unchanged": {"key": "a", "since": -1}}}
    problem = await node.refused("POST", RECORDS, "condition_failed", json=body)
    assert (problem["stream"], problem["actual"]) == ("orders@1", 0)
