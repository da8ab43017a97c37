"""A Kafka client's connection, at the byte level."""

from __future__ import annotations

import asyncio
import socket
import struct
from typing import Any

import pytest

from cute_logger.node.kafka import broker
from cute_logger.node.kafka.broker import broker_ids
from cute_logger.node.requests import binary_connection
from cute_logger.node.requests.reads import freshness
from support.departing import DepartingClient
from support.kafka import BY_NAME, KafkaEnd, batch, kafka, of, one, request

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

UNSUPPORTED_VERSION, CORRUPT, OUT_OF_RANGE, UNKNOWN_TOPIC, NOT_LEADER = 35, 2, 1, 3, 6


async def produce(end: KafkaEnd, *values: bytes, acks: int = -1) -> dict[str, Any]:
    topics = of("orders", records=[batch(*values)])
    answer = await end.ask("Produce", acks=acks, timeout_ms=30_000, topics=topics)
    return one(answer["topics"])


def fetched(offset: int = 0, wait_ms: int = 0, bytes_min: int = 1) -> dict[str, Any]:
    partition = {
        "offset": offset,
        "fetched_epoch": -1,
        "log_start_offset": -1,
        "bytes_max": 1 << 20,
    }
    whole = {"replica": -1, "wait_ms": wait_ms, "bytes_min": bytes_min, "bytes_max": 1 << 20}
    return whole | {
        "isolation": 0,
        "session": 0,
        "topics": of("orders", **partition),
        "forgotten": [],
        "rack": "",
    }


async def test_produced_records_are_fetched(node: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        for first, values in ((0, (b"a", b"b")), (2, (b"c",))):
            told = await produce(end, *values)
            assert (told["offset"], told["log_start_offset"]) == (first, 0)
        came = one((await end.ask("Fetch", 12, **fetched(1)))["topics"])
        assert (came["error"], came["high_watermark"], came["log_start_offset"]) == (0, 3, 0)
        first = batch(b"a", b"b")
        assert bytes(came["records"][: len(first)])[16:] == first[16:]
    assert [r["value"] for r in (await node.read("orders"))["records"]] == ["a", "b", "c"]
    assert (node.context.bodies.taken, node.context.responses.taken, node.context.in_flight) == (
        0,
    ) * 3


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_fetch_does_not_wait_while_another_request_is_pending(
    node: Any, is_waiting: bool
) -> None:
    """Responses are sent in request order, and a member's heartbeat must not be delayed."""
    await node.create("orders")
    async with kafka(node.config.http) as end:
        sent = [end.send("Fetch", 12, **fetched(wait_ms=60_000, bytes_min=2))]
        if is_waiting:
            await node.until(lambda: node.context.polls)
        sent.append(end.send("ApiVersions", 0))
        assert one((await end.answer(sent[0]))["topics"])["high_watermark"] == 0
        assert (await end.answer(sent[1]))["error"] == 0


async def test_pipelined_fetches_both_wait_for_records(node: Any) -> None:
    """Otherwise a client that pipelines fetches would send them in a busy loop."""
    await node.create("orders")
    async with kafka(node.config.http) as end, kafka(node.config.http) as other:
        sent = [end.send("Fetch", 12, **fetched(wait_ms=60_000)) for _ in range(2)]
        await node.until(lambda: node.context.polls)
        await produce(other, b"a")
        for each in sent:
            assert one((await end.answer(each))["topics"])["high_watermark"] == 1


async def test_fetch_waits_for_its_minimum_bytes(node: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end, kafka(node.config.http) as other:
        size = len(batch(b"a"))
        sent = end.send("Fetch", 12, **fetched(wait_ms=60_000, bytes_min=2 * size))
        for _ in range(2):
            await node.until(lambda: node.context.polls)
            await produce(other, b"a")
        assert len(one((await end.answer(sent))["topics"])["records"]) == 2 * size


@pytest.mark.parametrize("piece", [1, 7, 50])
async def test_requests_may_come_in_pieces(node: Any, piece: int) -> None:
    await node.create("orders")
    whole = b"".join(
        struct.pack(">ihhih", 10, 18, 0, number, -1) for number in range(300 if piece > 1 else 3)
    )
    async with kafka(node.config.http) as end:
        for at in range(0, len(whole), piece):
            end.writer.write(whole[at : at + piece])
            await asyncio.sleep(0)
        for number in range(len(whole) // 14):
            assert (await end.frame())[:4] == number.to_bytes(4, "big")


async def test_unknown_api_version_gets_the_supported_versions(node: Any) -> None:
    async with kafka(node.config.http) as end:
        end.writer.write(struct.pack(">ihhihB", 11, 18, 9, 7, -1, 0))
        answer = await end.answer((BY_NAME["ApiVersions"], 0))
        assert answer["error"] == UNSUPPORTED_VERSION
        produces = next(each for each in answer["keys"] if each["key"] == 0)
        assert produces == {"key": 0, "oldest": 0, "newest": 11}


@pytest.mark.parametrize(
    "sent",
    [
        struct.pack(">ihhih", 10, 999, 0, 1, -1),  # a request that there is not
        struct.pack(">ihhih", 10, 3, 99, 1, -1),  # a version
        struct.pack(">ihhih", 10, 3, 1, 1, -1),  # without its fields
        struct.pack(">i", (100 << 20) + 1),  # too large
        pytest.param(
            struct.pack(">ihhih", 15 << 20, 3, 1, 1, -1) + bytes(1 << 16), id="no Produce"
        ),
        struct.pack(">ihhih", 10, 18, 0, 1, 900),  # a name that ends behind the request
        bytes(40),
    ],
)
async def test_malformed_request_closes_the_connection(node: Any, sent: bytes, caplog: Any) -> None:
    caplog.set_level("INFO")
    async with kafka(node.config.http) as end:
        end.writer.write(sent)
        await end.until_closed()
    assert len([each for each in caplog.records if "Kafka" in each.message]) == 1
    assert (node.context.bodies.taken, node.context.in_flight) == (0, 0)


async def test_invalid_batches_are_refused_individually(node: Any) -> None:
    await node.create("orders")
    good = batch(b"a")
    bad = good[:-1] + b"?"
    partitions = [{"index": 0, "records": [bad]}, {"index": 7, "records": [good]}]
    partitions.append({"index": 0, "records": [good]})
    async with kafka(node.config.http) as end:
        answer = await end.ask(
            "Produce",
            acks=-1,
            timeout_ms=30_000,
            topics=[{"name": "orders", "partitions": partitions}],
        )
        (topic,) = answer["topics"]
        assert [each["error"] for each in topic["partitions"]] == [CORRUPT, UNKNOWN_TOPIC, 0]


async def test_acks_0_produce_is_silent_unless_it_fails(node: Any) -> None:
    await node.create("orders")
    topics = of("orders", records=[batch(b"a")])
    async with kafka(node.config.http) as end:
        end.send("Produce", acks=0, timeout_ms=30_000, topics=topics)
        assert (await end.ask("ApiVersions", 0))["error"] == 0
        end.send("Produce", acks=0, timeout_ms=30_000, topics=of("nowhere", records=[b""]))
        await end.until_closed()


async def test_offsets_beyond_either_end(node: Any) -> None:
    await node.create("orders")
    async with kafka(node.config.http) as end:
        await produce(end, b"a")
        assert one((await end.ask("Fetch", 12, **fetched(5)))["topics"])["error"] == OUT_OF_RANGE


async def test_offset_for_leader_epoch_reports_no_truncation(node: Any) -> None:
    """Consumers send this request after a failover, and some block until it is answered."""
    await node.create("orders")
    async with kafka(node.config.http) as end:
        await produce(end, b"a", b"b")
        epoch = node.server.broker.topics.leader_epoch("orders")
        answer = one((await end.ask("OffsetForLeaderEpoch", **epoch_asked(epoch)))["topics"])
        assert (answer["error"], answer["leader_epoch"], answer["offset"]) == (0, epoch, 2)


async def test_max_timestamp_lookup_handles_unordered_timestamps(node: Any) -> None:
    """Clients set their records' timestamps, which need not be ascending."""
    await node.create("orders")
    asked = {"replica": -1, "isolation": 0}
    asked["topics"] = of("orders", leader_epoch=-1, timestamp=-3)
    async with kafka(node.config.http) as end:
        for times, wanted in (
            ([], (-1, -1)),
            (range(1000, 1005), (4, 1004)),
            ([2000], (5, 2000)),
            ([5000, 5000], (6, 5000)),
            ([3000], (6, 5000)),
        ):
            if times:
                records = [{"value": "a", "timestamp": each} for each in times]
                body = {"records": records}
                await node.call("POST", "/v1/streams/orders/records", status=200, json=body)
            answer = one((await end.ask("ListOffsets", **asked))["topics"])
            assert (answer["offset"], answer["timestamp"]) == wanted


async def test_follower_responds_with_not_leader(cluster: Any) -> None:
    await cluster[0].create("orders")
    asked = {"replica": -1, "isolation": 0, "topics": of("orders", leader_epoch=-1, timestamp=-1)}
    async with kafka(cluster[1].config.http) as end:
        for name, fields in (("ListOffsets", asked), ("OffsetForLeaderEpoch", epoch_asked())):
            assert one((await end.ask(name, **fields))["topics"])["error"] == NOT_LEADER


async def test_request_during_a_leader_change_learns_the_new_leader(
    cluster: Any, monkeypatch: Any
) -> None:
    """Clients that are told of no leader wait a second before they retry."""
    monkeypatch.setattr(freshness, "_SECOND_CHECK_S", 60.0)
    monkeypatch.setattr(broker, "GONE_MS", 0)
    leader, *left = broker_ids([node.config.id for node in cluster]).values()
    async with kafka(cluster[1].config.http) as end, asyncio.TaskGroup() as tasks:
        tasks.create_task(cluster[0].stop())
        told = leader
        while told == leader:
            answer = await end.ask("Metadata", topics=[], may_create=False, wants_operations=False)
            told = answer["controller"]
        assert told in left
        while len(answer["brokers"]) > 2:
            answer = await end.ask("Metadata", topics=[], may_create=False, wants_operations=False)
        assert [each["id"] for each in answer["brokers"]] == left


async def test_metadata_has_the_addresses_of_kafka_advertise(start_node: Any) -> None:
    node = await start_node(kafka_advertise={"n1": ("localhost", 18101)})
    async with kafka(node.config.http) as end:
        answer = await end.ask("Metadata", topics=[], may_create=False, wants_operations=False)
    assert [(each["host"], each["port"]) for each in answer["brokers"]] == [("localhost", 18101)]


def test_broker_id_is_the_numeric_suffix_of_the_node_name() -> None:
    assert broker_ids(["n1", "n2", "n10"]) == {"n1": 1, "n2": 2, "n10": 10}
    mixed = broker_ids(["n1", "a-1", "b-0", "c", "d" + "1" * 20])
    assert mixed["b-0"] == 0
    assert len(set(mixed.values())) == len(mixed)
    assert all(0 <= number < 2**31 for number in mixed.values())


def epoch_asked(epoch: int = 1) -> dict[str, Any]:
    return {"replica": -1, "topics": of("orders", current_epoch=-1, leader_epoch=epoch)}


async def test_silent_client_is_disconnected(node: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(binary_connection, "WATCH_S", 0.05)
    async with kafka(node.config.http) as end:
        end.writer.write(struct.pack(">i", 100) + b"abc")
        await end.until_closed()
    assert node.context.bodies.taken == 0


async def test_many_small_requests_and_a_client_that_never_reads(node: Any) -> None:
    """The node stops reading from a client that reads no responses, so its memory stays bounded."""
    await node.create("orders")
    async with kafka(node.config.http) as end:
        for _ in range(4):
            await produce(end, b"x" * 1_000_000)
        for _ in range(40):
            end.send("Fetch", 12, **fetched())
        await node.until(lambda: node.context.responses.taken)
        await asyncio.sleep(0.2)
        assert node.context.responses.taken <= 3 * 1_000_200
    await node.until(lambda: not (node.context.responses.taken or node.context.in_flight))


async def test_starting_node_responds_to_find_coordinator(node: Any) -> None:
    """aiokafka abandons its producer if the connection is closed instead."""
    async with kafka(node.config.http) as end:
        replica, node.context.replica = node.context.replica, None
        try:
            told = await end.ask("FindCoordinator", 2, name="g", kind=0)
        finally:
            node.context.replica = replica
    assert told["error"] == 15


async def test_half_closed_client_that_never_reads_is_disconnected(
    node: Any, monkeypatch: Any
) -> None:
    """Its response is too small to pause writing, and too large for the sockets' buffers."""
    await node.create("orders")
    await node.append("orders", "x" * 250_000)
    monkeypatch.setattr(binary_connection, "WATCH_S", 0.05)
    monkeypatch.setattr(binary_connection, "IDLE_S", float("inf"))
    (listening,) = node.server._listening.sockets
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    client, transports = DepartingClient(), node.context.connections.non_http
    with client.socket:
        await client.connect(node.config.http)
        await client.send(request("Fetch", 12, **fetched()))
        await node.until(lambda: any(each.get_write_buffer_size() for each in transports))
        client.socket.shutdown(socket.SHUT_WR)
        await node.until(lambda: not transports)
