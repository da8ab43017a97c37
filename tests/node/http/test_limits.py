from __future__ import annotations

import asyncio
import contextlib
import io
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client.models.cluster import cluster_from
from cute_logger.commands.health.diagnosis import diagnose
from cute_logger.commands.health.survey import Survey
from cute_logger.replication.api import status
from support import kafka
from support.applied import lower

pytestmark = pytest.mark.slow

RECORDS = "/v1/streams/orders/records"
KIB = 1024
MIB = 1024 * KIB
ONE = {"records": [{"value": "a"}]}


async def test_a_record_above_the_streams_limit_is_refused_with_it(node) -> None:
    await node.create("orders", **{"max.message.bytes": 10})
    await node.append("orders", "x" * 10)

    records = [{"value": "x"}, {"value": "x" * 9, "key": "kk"}]
    problem = await node.refused("POST", RECORDS, "record_too_large", json={"records": records})

    assert problem["limit_bytes"] == 10
    assert problem["detail"].startswith("records[1] has 11 bytes")
    assert problem["status"] == 413


async def test_a_batch_above_four_mebibytes_is_refused_with_the_limit(node) -> None:
    await node.create("orders")
    problem = await node.refused("POST", RECORDS, "batch_too_large", **large_append(MIB))
    assert problem["limit_bytes"] == 4 * MIB


async def test_a_batch_of_almost_four_mebibytes_is_taken_and_read_back(node) -> None:
    await node.create("orders")
    await node.call("POST", RECORDS, status=200, **large_append(MIB - 100))
    page = await node.read("orders", max_bytes=8 * MIB)
    assert [len(record["value"]) for record in page["records"]] == [MIB - 100] * 4


async def test_a_body_too_long_is_refused_before_it_is_sent(node) -> None:
    head = (
        f"POST {RECORDS} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
        f"Content-Length: {8 * MIB + 1}\r\n\r\n"
    )
    async with connection(node) as (reader, writer):
        writer.write(head.encode())
        problem = await answer(reader)
    assert problem["code"] == "batch_too_large"
    assert problem["limit_bytes"] == 8 * MIB


async def test_expect_continue_is_refused_for_an_oversized_body(node) -> None:
    head = (
        f"POST {RECORDS} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
        f"Content-Length: {8 * MIB + 1}\r\nExpect: 100-continue\r\n\r\n"
    )
    async with connection(node) as (reader, writer):
        writer.write(head.encode())
        assert (await answer(reader))["code"] == "batch_too_large"


async def test_a_chunked_body_is_refused_once_it_is_too_long(start_node) -> None:
    node = await start_node(body_bytes_max=64 * KIB)

    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield b" " * 32 * KIB

    problem = await node.refused(
        "POST",
        RECORDS,
        "batch_too_large",
        data=chunks(),
        headers={"Content-Type": "application/json"},
    )
    assert problem["limit_bytes"] == 64 * KIB
    assert node.context.bodies.taken == 0


async def test_bodies_in_flight_are_bounded_and_released(start_node) -> None:
    node = await start_node(body_bytes_max=600 * KIB, bodies_bytes_max=MIB)
    await node.create("orders")
    async with connection(node) as (_, slow):
        slow.write(partial_body(599 * KIB))
        await node.until(lambda: node.context.bodies.taken == 599 * KIB)
        async with connection(node) as (reader, writer):
            writer.write(partial_body(599 * KIB))
            problem = await answer(reader)
        assert problem["code"] == "throttled"
        assert problem["limit_bytes"] == MIB
        await node.append("orders", "small enough")

    await node.until(lambda: node.context.bodies.taken == 0)


async def test_reads_that_wait_are_bounded(start_node) -> None:
    node = await start_node(polls_max=1)
    await node.create("orders")
    poll = asyncio.ensure_future(node.read("orders", wait_ms=30_000))
    await node.until(lambda: len(node.context.polls) == 1)

    await node.refused("GET", f"{RECORDS}?wait_ms=1000", "throttled")
    await node.append("orders", "a")

    async with asyncio.timeout(60):
        assert len((await poll)["records"]) == 1


async def test_responses_in_flight_are_bounded(node) -> None:
    await node.create("orders")
    await node.append("orders", "x" * 1000)
    room = node.config.answers_bytes_max - 500
    node.context.responses.take(room)
    await node.refused("GET", RECORDS, "throttled")
    node.context.responses.give_back(room)
    assert len((await node.read("orders"))["records"]) == 1


async def test_connections_beyond_the_limit_get_an_error_and_are_closed(start_node) -> None:
    node = await start_node(connections_max=2)
    await node.create("orders")
    await node.http.close()
    poll = f"GET {RECORDS}?wait_ms=60000 HTTP/1.1\r\nHost: x\r\n\r\n".encode()
    async with connection(node) as (_, first), connection(node) as (_, second):
        first.write(poll)
        second.write(poll)
        await node.until(lambda: len(node.context.polls) == 2)
        async with connection(node) as (reader, writer):
            writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
            assert (await answer(reader))["code"] == "throttled"
            assert await reader.read() == b""
    await node.until(lambda: node.context.connections.count == 0)


async def test_longest_stalled_connection_is_evicted_at_the_limit(start_node) -> None:
    node = await start_node(connections_max=2)
    async with connection(node) as (silent, _), connection(node) as (slow, writer):
        writer.write(b"GET /livez HTTP/1.1\r\nHost: ")
        await node.until(lambda: node.context.connections.count == 2)
        async with connection(node) as (reader, writer):
            writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
            await answer(reader)
        await until_closed(silent)
        async with connection(node), connection(node):
            await until_closed(slow)


async def test_oversized_headers_close_the_connection(node) -> None:
    async with connection(node) as (reader, writer):
        writer.write(b"GET /livez HTTP/1.1\r\n")
        for _ in range(12):
            writer.write(b"X-Long: " + b"x" * 8000 + b"\r\n")
            await asyncio.sleep(0.01)  # a piece at a time, as a slow client does
        await until_closed(reader)


@pytest.mark.parametrize("how", [f"Content-Length: {300 * MIB}", "Transfer-Encoding: chunked"])
async def test_refused_body_is_not_read_further(node, how) -> None:
    head = f"POST {RECORDS} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n{how}\r\n\r\n"
    piece = b" " * MIB if "Length" in how else b"100000\r\n" + b" " * MIB + b"\r\n"
    sent = 0
    async with connection(node) as (reader, writer):
        writer.write(head.encode())
        answered = asyncio.ensure_future(answer(reader))
        with contextlib.suppress(ConnectionError):
            while sent < 300:
                writer.write(piece)
                await writer.drain()
                sent += 1
        assert (await answered)["code"] == "batch_too_large"
    assert sent < 60


async def test_large_slow_bodies_leave_room_for_small_ones(start_node) -> None:
    node = await start_node(body_bytes_max=400 * KIB, bodies_bytes_max=MIB)
    await node.create("orders")
    async with (
        connection(node) as (_, one),
        connection(node) as (_, two),
        connection(node) as (
            reader,
            three,
        ),
    ):
        one.write(partial_body(399 * KIB))
        two.write(partial_body(399 * KIB))
        await node.until(lambda: node.context.bodies.taken == 2 * 399 * KIB)
        three.write(partial_body(399 * KIB))
        assert (await answer(reader))["code"] == "throttled"
        await node.append("orders", "x" * 10_000)


async def test_silent_connection_is_closed(node, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.node.requests.slot.FIRST_REQUEST_TIMEOUT_S", 0.05)
    async with connection(node) as (reader, writer):
        writer.write(b"GET /livez HTTP/1.1\r\n")
        await until_closed(reader)


async def test_incomplete_body_times_out(node, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.node.http.bodies.BODY_TIMEOUT_S", 0.05)
    async with connection(node) as (reader, writer):
        writer.write(partial_body(10))
        problem = await answer(reader)
    assert problem["code"] == "invalid_request"
    assert problem["field"] == "body"


async def test_a_node_that_stops_ends_its_waiting_reads_and_refuses_the_rest(node) -> None:
    await node.create("orders")
    poll = asyncio.ensure_future(node.refused("GET", f"{RECORDS}?wait_ms=60000", "shutting_down"))
    await node.until(lambda: len(node.context.polls) == 1)

    async with asyncio.timeout(60):
        assert await node.server.drain(5)
        await poll

    await node.refused("POST", RECORDS, "shutting_down", json=ONE)
    await node.refused("GET", RECORDS, "shutting_down")
    problem = await node.refused("GET", "/readyz", "not_ready")
    assert problem["reason"] == "stopping"
    assert await node.call("GET", "/livez", status=200) == {"status": "alive"}


async def test_drain_ends_on_time_despite_an_unfinished_request(node) -> None:
    async with connection(node) as (_, writer):
        writer.write(partial_body(10))
        await node.until(lambda: node.context.in_flight == 1)
        assert not await node.server.drain(0.05)


@pytest.mark.parametrize("count", [1, 3])
async def test_pipelined_requests_are_answered_in_order(node, count) -> None:
    async with connection(node) as (reader, writer):
        writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n" * count)
        assert [(await answer(reader))["status"] for _ in range(count)] == ["alive"] * count


def large_append(value_size: int) -> dict[str, Any]:
    """Return a body of four records, streamed so that the client does not warn about its size."""
    body = json.dumps({"records": [{"value": "x" * value_size}] * 4}).encode()
    return {"data": io.BytesIO(body), "headers": {"Content-Type": "application/json"}}


def partial_body(size: int) -> bytes:
    """Return the headers of an append of `size + 1` bytes, and its body without the last byte."""
    head = (
        f"POST {RECORDS} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
        f"Content-Length: {size + 1}\r\n\r\n"
    )
    return head.encode() + b" " * size


class connection:  # noqa: N801 - reads as the context manager it is
    def __init__(self, node) -> None:
        self._address = node.config.http

    async def __aenter__(self):
        self._reader, self._writer = await asyncio.open_connection(*self._address)
        return self._reader, self._writer

    async def __aexit__(self, *_: object) -> None:
        self._writer.close()


async def answer(reader: asyncio.StreamReader) -> dict[str, object]:
    async with asyncio.timeout(60):
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        length = head.partition("content-length: ")[2].partition("\r\n")[0]
        return json.loads(await reader.readexactly(int(length)))


async def until_closed(reader: asyncio.StreamReader) -> None:
    async with asyncio.timeout(60):
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""


async def test_limit_is_reported_before_it_is_reached(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower(monkeypatch, "positions", 5)
    monkeypatch.setattr(status, "LIMITS_S", 0.0)

    async def commit(*groups: str) -> None:
        for group in groups:
            path = f"/v1/groups/{group}/streams/s/offset"
            await node.call("PUT", path, status=200, json={"offset": 0})

    await node.create("s")
    await commit("a", "b", "c")
    assert (await node.call("GET", "/v1/cluster", status=200))["limits"] == []
    await commit("d")
    await node.until(lambda: any(each.detail for each in node.replica.status.limits()))
    info = cluster_from(await node.call("GET", "/v1/cluster", status=200))
    (found,) = diagnose(Survey({"http://n1": info}, {}))
    assert (found.code, found.runbook, found.is_down) == ("limit_positions", "limits", False)
    assert found.reason.startswith("4 of 5 positions of consumer groups in stream s: remove")
    async with node.http.get(node.url("/metrics")) as answer:
        metrics = await answer.text()
    assert 'cute_limit_used{limit="positions"} 4.0' in metrics
    assert 'cute_limit{limit="positions"} 5.0' in metrics
    await commit("e")
    path = "/v1/groups/f/streams/s/offset"
    refused = await node.refused("PUT", path, "limit_reached", json={"offset": 0})
    assert (refused["limit"], refused["limit_count"]) == ("positions", 5)
    await commit("a")


async def test_waiting_readers_leave_room_for_workers_and_kafka_consumers(start_node) -> None:
    node = await start_node(polls_max=1)
    await node.create("orders")
    async with connection(node) as (_, reader), kafka.kafka(node.config.http) as end:
        reader.write(b"GET /v1/streams/orders/records?wait_ms=30000 HTTP/1.1\r\nHost: x\r\n\r\n")
        await node.until(lambda: node.context.polls)
        work = {"member": "m", "take": 1, "wait_ms": 1}
        await node.call("POST", "/v1/groups/g/streams/orders/jobs", status=200, json=work)
        protocols = [{"name": "range", "metadata": b""}]
        joined = await end.ask(
            "JoinGroup", 2, group="k", member="", session_ms=30_000, rebalance_ms=1,
            protocol_type="other", protocols=protocols,
        )  # fmt: skip
        assert not joined["error"]
        topics = kafka.of("orders", offset=0, bytes_max=KIB)
        fetched = await end.ask(
            "Fetch",
            4,
            replica=-1,
            isolation=0,
            wait_ms=200,
            bytes_min=1,
            bytes_max=KIB,
            topics=topics,
        )
        assert not kafka.one(fetched["topics"])["error"]
