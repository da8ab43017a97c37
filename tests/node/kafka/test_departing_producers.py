"""A producer with `acks=0` may exit once it has sent its requests: the node still executes them."""

from __future__ import annotations

import logging
import select
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest

from cute_logger import AsyncClient
from cute_logger.node.kafka import connection
from support.certificates import certified, settings_of
from support.departing import WAYS, DepartingClient
from support.kafka import batch, of, request
from support.waiting import until

from .test_connection import fetched

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]


def produce(*values: bytes, acks: int = 0, topic: str = "orders") -> bytes:
    """Return one request, with a batch for each value."""
    topics = [each for value in values for each in of(topic, records=[batch(value)])]
    return request("Produce", acks=acks, timeout_ms=60_000, topics=topics)


@pytest.fixture(params=["plain", "TLS"])
async def node(request: Any, start_node: Any, tmp_path: Path) -> Any:
    settings = {}
    if request.param == "TLS":
        certified(tmp_path / "certs", "n1")
        settings = settings_of(tmp_path / "certs", "n1")
    node = await start_node(body_bytes_max=1 << 16, **settings)
    async with client_of(node) as log:
        await log.create_stream("orders")
    await until(lambda: not node.context.connections.count)
    return node


def client_of(node: Any) -> AsyncClient:
    return AsyncClient(node.config.http_url, ca=node.config.tls_ca, timeout=120)


async def connected(node: Any) -> DepartingClient:
    ca = node.config.tls_ca
    client = DepartingClient(ca and ssl.create_default_context(cafile=ca))
    await client.connect(node.config.http)
    await client.send(request("ApiVersions", 0))
    await client.receive()
    return client


async def stored(node: Any) -> list[bytes]:
    """Return the stream's values, once the node has finished with all connections."""
    await until(lambda: not (node.context.connections.count or node.held_for_requests()))
    async with client_of(node) as log:
        return [record.value for record in await log.read("orders", limit=1000)]


async def leave_while_the_budget_is_full(node: Any, data: bytes, way: str = "close") -> None:
    client = await connected(node)
    (protocol,) = [transport.get_protocol() for transport in node.context.connections.non_http]
    node.context.bodies.take(node.context.bodies.bytes_max)
    await client.send(data)
    await client.leave(way)
    await until(lambda: protocol._is_lost)


@pytest.mark.parametrize("way", [way for way in WAYS if way != "reset"])
async def test_backlog_is_stored_in_order(node: Any, way: str) -> None:
    values = [b"%01000d" % number for number in range(600)]
    client = await connected(node)
    oversized, truncated = produce(*values[400:]), produce(b"truncated")[:-1]
    await client.send(b"".join(map(produce, values[:400])) + oversized + truncated)
    await client.leave(way)
    assert await stored(node) == values


async def test_responses_to_a_departed_client_do_not_discard_its_backlog(node: Any) -> None:
    values = [b"%01000d" % number for number in range(250)]
    client = await connected(node)
    (transport,) = node.context.connections.non_http
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    node.context.bodies.take(node.context.bodies.bytes_max)
    await client.send(request("Metadata", 1, topics=None).join(map(produce, values)))
    await client.leave("close")
    await until(lambda: has_received_all(transport))
    node.context.bodies.give_back(node.context.bodies.bytes_max)
    assert await stored(node) == values


def has_received_all(transport: Any) -> bool:
    if transport.is_closing():
        return True
    poll = select.poll()
    poll.register(transport.get_extra_info("socket"), select.POLLRDHUP)
    return bool(poll.poll(0))


@pytest.mark.parametrize("way", ["close", "reset"])
async def test_requests_that_expect_a_response_are_skipped(node: Any, way: str) -> None:
    """Their client retries them on another connection, so executing them would make duplicates."""
    others = produce(b"retried", acks=1) + request("Metadata", 1, topics=None)
    await leave_while_the_budget_is_full(node, produce(b"a") + others + produce(b"b"), way)
    assert node.context.connections.count == 1, "its buffer still counts against connections_max"
    node.context.bodies.give_back(node.context.bodies.bytes_max)
    assert await stored(node) == [b"a", b"b"]


async def test_waiting_fetch_does_not_hold_up_the_records_after_it(node: Any) -> None:
    client = await connected(node)
    await client.send(request("Fetch", 12, **fetched(wait_ms=60_000)) * 3 + produce(b"a"))
    await until(lambda: node.context.polls)
    await client.leave("close")
    assert await stored(node) == [b"a"]


async def test_requests_that_wait_too_long_are_dropped_and_logged(
    node: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(connection, "LINGER_S", 0.01)
    await leave_while_the_budget_is_full(node, produce(b"a"))
    await until(lambda: not node.context.connections.count)
    node.context.bodies.give_back(node.context.bodies.bytes_max)
    assert await stored(node) == []
    (line,) = [each for each in caplog.records if each.name == connection.__name__]
    assert (line.client, "dropped" in line.reason) == ("127.0.0.1", True)
