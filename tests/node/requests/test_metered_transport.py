"""Bytes that pass a `MeteredTransport` arrive whole and in order, and count until they are sent."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from cute_logger.common.tls.client_port import ClientTlsProtocol
from cute_logger.common.tls.handshakes import Handshakes, PendingConnection, listen
from cute_logger.common.units import KiB, MiB
from cute_logger.node.requests.budgets import Budget, ResponseBudget
from cute_logger.node.requests.metered_transport import PAUSE_BYTES, MeteredTransport
from support.certificates import certified, files_of
from support.departing import DepartingClient
from support.seeds import SEED
from support.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.slow, pytest.mark.interpreter, pytest.mark.seeded]

DATA = Random(0).randbytes(6 * MiB)


class Link(asyncio.Protocol):
    """The node's end of a connection, with its budget and its client."""

    def __init__(self, client: DepartingClient) -> None:
        self.client = client
        self.budget = ResponseBudget(32 * MiB, Budget("bodies", MiB))
        self.transport: Any = None
        self.received = bytearray()
        self.is_paused = self.is_lost = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data

    def pause_writing(self) -> None:
        assert not self.is_paused
        self.is_paused = True

    def resume_writing(self) -> None:
        assert self.is_paused
        self.is_paused = False

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True

    async def read(self, size: float) -> bytes:
        """Return at least `size` bytes from the client's end, or all until the connection ends."""
        data = bytearray()
        async with asyncio.timeout(DEADLINE_S):
            with suppress(ConnectionError):
                while len(data) < size:
                    data += await self.client.receive()
        return bytes(data)

    def limit_socket(self) -> None:
        connection = self.transport.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * KiB)


@pytest.fixture(params=["plain", "TLS"])
async def link(request, tmp_path, caplog) -> AsyncIterator[Link]:
    trust = None
    if request.param == "TLS":
        certified(tmp_path, "n1")
        files, context = files_of(tmp_path, "n1"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.cert, files.key)
        trust = ssl.create_default_context(cafile=files.ca)
    link = Link(DepartingClient(trust))
    accepted = MeteredTransport(link.budget, link)
    if trust is not None:
        handshakes = Handshakes(lambda: context, print, in_flight_max=1)
        accepted = PendingConnection(handshakes, accepted, ClientTlsProtocol)
    async with await listen(lambda: accepted, "127.0.0.1", 0) as server:
        with link.client.socket:
            await link.client.connect(server.sockets[0].getsockname())
            await until(lambda: link.transport)
            yield link
        link.transport.abort()
        await until(lambda: link.is_lost)
    assert (link.budget.taken, link.budget.unsent_bytes) == (0, 0)
    assert not caplog.get_records("call")


@pytest.mark.parametrize("is_limited", [True, False])
async def test_writes_of_any_size_arrive_in_order(link, is_limited) -> None:
    chance, written, arrived = Random(SEED), bytearray(), bytearray()
    if is_limited:
        link.limit_socket()
    for _ in range(60):
        sizes = chance.choices((0, 1, 5000, 16 * KiB, 128 * KiB, 300_000), k=chance.randint(1, 3))
        parts = [
            memoryview(DATA)[at : at + size] for at, size in enumerate(sizes, len(written) % 99)
        ]
        if len(parts) == 1:
            link.transport.write(parts[0])
        else:
            link.transport.writelines(iter(parts))
        written += b"".join(parts)
        assert link.budget.taken == link.transport.get_write_buffer_size()
        assert link.is_paused or link.budget.taken <= PAUSE_BYTES
        arrived += await link.read(chance.choice((0, 0, 1, 0.5)) * (len(written) - len(arrived)))
    link.transport.write(DATA)  # more than one step
    arrived += await link.read(len(written) + len(DATA) - len(arrived))
    assert arrived == written + DATA
    await until(lambda: not (link.is_paused or link.budget.taken))


async def test_received_bytes_arrive_in_order_across_pauses(link) -> None:
    chance, sent = Random(SEED), 0
    for _ in range(40):
        size = chance.choice((1, 5000, 16 * KiB, 40_000, 100_000))
        if is_paused := chance.random() < 0.3:
            link.transport.pause_reading()
        sending = asyncio.create_task(link.client.send(DATA[sent : sent + size]))
        sent += size
        if is_paused:
            for _ in range(10):
                await asyncio.sleep(0)
            link.transport.resume_reading()
        await sending
    await until(lambda: len(link.received) >= sent)
    assert link.received == DATA[:sent]


@pytest.mark.parametrize("link", ["TLS"], indirect=True)
async def test_only_the_later_reads_of_a_request_are_large(link) -> None:
    tls = link.transport._below._ssl_protocol
    assert len(tls.get_buffer(-1)) == 64 * KiB
    await link.client.send(DATA[:MiB])
    await until(lambda: len(link.received) == MiB)
    assert len(tls.get_buffer(-1)) == 256 * KiB
    link.transport.write(b"the response")
    assert len(tls.get_buffer(-1)) == 64 * KiB


async def test_closing_delivers_what_is_unsent(link, steady_clock) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    link.transport.close()
    assert link.budget.taken > MiB // 2
    assert await link.read(float("inf")) == DATA[:MiB]


async def test_client_that_has_only_stopped_sending_gets_its_response(link) -> None:
    link.limit_socket()
    link.transport.write(DATA[:MiB])
    link.client.socket.shutdown(socket.SHUT_WR)
    await until(lambda: link.transport._is_closed)  # Python 3.11 hides that from `is_closing`
    assert await link.read(float("inf")) == DATA[:MiB]


@pytest.mark.parametrize("link", ["plain"], indirect=True)
async def test_write_may_fail_just_after_the_socket_had_room(link, monkeypatch) -> None:
    link.limit_socket()
    link.transport.write(DATA)
    resume_writing = link.transport.resume_writing

    def break_and_resume() -> None:
        link.transport.get_extra_info("socket").shutdown(socket.SHUT_WR)
        resume_writing()

    monkeypatch.setattr(link.transport, "resume_writing", break_and_resume)
    assert DATA.startswith(await link.read(float("inf")))
    await until(lambda: link.is_lost)


@pytest.mark.parametrize("way", ["close", "reset", "TLS shutdown"])
async def test_unsent_bytes_stop_counting_when_the_client_leaves(link, way) -> None:
    link.limit_socket()
    link.transport.write(DATA)
    await link.client.leave(way)
    await until(lambda: link.is_lost)
    link.transport.write(DATA)
    assert link.budget.taken == 0
