"""A real connection through a `MeteredTransport`, both of whose ends a test controls."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from cute_logger.common.tls.client_port import ClientTlsProtocol
from cute_logger.common.tls.handshakes import Handshakes, PendingConnection, listen
from cute_logger.common.units import KiB, MiB
from cute_logger.node.requests.budgets import Budget, ResponseBudget
from cute_logger.node.requests.metered_transport import PAUSE_BYTES, MeteredTransport
from support.certificates import certified, files_of
from support.departing import DepartingClient
from support.waiting import DEADLINE_S, until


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
        self.socket = transport.get_extra_info("socket")
        self.below = transport._below
        self.tls = getattr(self.below, "_ssl_protocol", None)
        self.socket_transport = self.tls._transport if self.tls else self.below

    def data_received(self, data: bytes) -> None:
        self.received += data

    def pause_writing(self) -> None:
        assert not self.is_paused
        assert self.budget.taken > PAUSE_BYTES
        self.is_paused = True

    def resume_writing(self) -> None:
        assert self.is_paused
        assert self.budget.taken == 0
        assert not self.transport.is_closing()
        self.is_paused = False

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True

    async def read(self, size: float) -> bytes:
        """Return at least `size` bytes from the client's end, or all until the connection ends."""
        data = bytearray()
        async with asyncio.timeout(DEADLINE_S):
            with suppress(ConnectionError, ssl.SSLZeroReturnError):
                while len(data) < size:
                    data += await self.client.receive()
        return bytes(data)

    async def read_and_close(self) -> bytes:
        """Return all that reaches the client, and close the connection once nothing is unsent.

        A lost byte then fails a comparison, where a read of a known size would wait for it.
        """
        reading = asyncio.create_task(self.read(float("inf")))
        await until(lambda: not (self.budget.taken or self.is_paused))
        self.transport.close()
        return await reading

    def limit_socket(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * KiB)

    def fill_socket(self, data: bytes) -> int:
        """Write `data` repeatedly until a write counts as unsent; return the number of writes."""
        self.limit_socket()
        count = 0
        while not self.budget.taken:
            assert count * len(data) < 4 * MiB, "expected unsent bytes, got none"
            self.transport.write(data)
            count += 1
        return count


@asynccontextmanager
async def linked(folder: Path, *, is_tls: bool, first_bytes: bytes = b"") -> AsyncIterator[Link]:
    """Connect a client, which sends `first_bytes` at once. At the end, the budget must be empty."""
    trust = None
    if is_tls:
        certified(folder, "n1")
        files, context = files_of(folder, "n1"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.cert, files.key)
        trust = ssl.create_default_context(cafile=files.ca)
    link = Link(DepartingClient(trust))
    accepted = MeteredTransport(link.budget, link)
    if is_tls:
        handshakes = Handshakes(lambda: context, print, in_flight_max=1)
        accepted = PendingConnection(handshakes, accepted, ClientTlsProtocol)
    async with await listen(lambda: accepted, "127.0.0.1", 0) as server:
        try:
            with link.client.socket:
                await link.client.connect(server.sockets[0].getsockname())
                if first_bytes:
                    await link.client.send(first_bytes)
                await until(lambda: link.transport)
                yield link
        finally:
            if link.transport:
                link.transport.abort()
        await until(lambda: link.is_lost)
    assert (link.budget.taken, link.budget.unsent_bytes) == (0, 0)
