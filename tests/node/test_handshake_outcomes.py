"""A node signs only for clients that still wait, and counts how each TLS handshake ends.

The clients use blocking calls, so the node, which shares their thread, finds all that they did.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import ssl
import struct
from collections import Counter
from functools import partial
from unittest.mock import Mock

import pytest

from cute_logger.common.tls import handshakes
from support.certificates import HOST, certified, files_of, settings_of
from support.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

ALERT = b"\x15\x03\x03\x00\x02\x01\x5a"
"""The record `user_canceled`, which some clients send before they close."""
LONG_NAMES = ["http/1.1", *(f"{number:0200}" for number in range(50))]


class Port:
    """One of a node's TLS ports, and its clients."""

    def __init__(self, node, name, folder, sockets):
        self.node, self.name, self._sockets = node, name, sockets
        self.address = getattr(node.config, name)
        files = files_of(folder, "n2")
        self.trust = ssl.create_default_context(cafile=files.ca)
        self.trust.load_cert_chain(files.cert, files.key)

    def connect(self) -> socket.socket:
        return self._sockets.enter_context(socket.create_connection(self.address, DEADLINE_S))

    def say_hello(self) -> socket.socket:
        outgoing = ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            self.trust.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=HOST).do_handshake()
        client = self.connect()
        client.sendall(outgoing.read())
        return client

    async def outcomes(self) -> Counter[str]:
        """Return the metric's counts, without the one connection that all scrapes share."""
        async with self.node.http.get(self.node.url("/metrics"), ssl=self.trust) as response:
            text = await response.text()
        series = rf'^cute_tls_handshakes_total{{outcome="(\w+)",port="{self.name}"}} (\d+)\.0$'
        counts = Counter({name: int(count) for name, count in re.findall(series, text, re.M)})
        assert len(counts) == 5
        return counts - Counter(completed=self.name == "http")

    async def until_counted(self, **expected: int) -> None:
        async def has_all() -> bool:
            return (await self.outcomes()).total() >= sum(expected.values())

        await until(has_all, f"the outcomes {expected}")
        assert await self.outcomes() == expected


@pytest.fixture(params=["http", "raft"])
async def port(request, start_node, tmp_path, monkeypatch):
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 600)
    certified(tmp_path / "certs", "n1", "n2")
    node = await start_node(**settings_of(tmp_path / "certs", "n1"))
    with contextlib.ExitStack() as sockets:
        port = Port(node, request.param, tmp_path / "certs", sockets)
        assert not await port.outcomes()
        yield port


async def first_byte(client: socket.socket) -> bytes:
    client.setblocking(False)
    async with asyncio.timeout(DEADLINE_S):
        return await asyncio.get_running_loop().sock_recv(client, 1)


@pytest.mark.parametrize("is_long", [False, True], ids=["short hello", "long hello"])
@pytest.mark.parametrize("last_words", [b"", ALERT], ids=["silently", "with an alert"])
async def test_only_clients_that_stay_get_a_response(port, is_long, last_words) -> None:
    if is_long:
        port.trust.set_alpn_protocols(LONG_NAMES)
    clients = [port.say_hello() for _ in range(12)]
    staying = clients[2::5]
    for client in clients:
        if client not in staying:
            client.sendall(last_words)
            client.shutdown(socket.SHUT_WR)
    for client in clients:
        assert await first_byte(client) == (b"\x16" if client in staying else b"")
    await port.until_counted(abandoned=10)


async def test_client_that_resets_its_connection_is_dropped(port) -> None:
    client = port.say_hello()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    await port.until_counted(abandoned=1)


async def test_completed_and_failed_handshakes_are_counted_once(port) -> None:
    port.connect().close()  # a load balancer's check is no handshake
    _, writer = await asyncio.open_connection(*port.address, ssl=port.trust)
    await port.until_counted(completed=1)
    writer.transport.abort()

    leaving = port.say_hello()
    assert await first_byte(leaving) == b"\x16"
    leaving.close()
    await port.until_counted(completed=1, failed=1)

    port.connect().sendall(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await port.until_counted(completed=1, failed=2)


async def test_handshake_that_times_out_is_counted(port, monkeypatch) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 0.05)
    port.say_hello()
    await port.until_counted(timed_out=1)


async def test_evicted_handshake_is_counted() -> None:
    outcomes = Counter()
    queue = handshakes.Handshakes(None, None, in_flight_max=2, outcomes=outcomes)
    for _ in range(5):
        queue.begin(Mock())
    assert outcomes == {"evicted": 3}


async def test_clients_that_left_take_no_iteration_from_those_that_wait() -> None:
    queue, answered = handshakes.Handshakes(None, None, in_flight_max=10), []
    for number in range(6):
        queue.begin(transport := Mock())
        answer, drop = partial(answered.append, number), partial(queue.end, transport)
        queue.queue_response(transport, answer if number >= 4 else drop)
    await asyncio.sleep(0)
    assert answered == [4]
    await asyncio.sleep(0)
    assert answered == [4, 5]
