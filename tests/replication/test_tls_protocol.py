"""TLS: data arrives intact however it is split, and an aborted peer leaks no connection."""

from __future__ import annotations

import asyncio
import random
import ssl
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from cute_logger.common.tls.protocol import RECORD_BYTES, TlsProtocol, connect
from support.certificates import certified, files_of

pytestmark = pytest.mark.interpreter

Contexts: TypeAlias = tuple[ssl.SSLContext, ssl.SSLContext]


class Wire(asyncio.Transport):
    """A transport that buffers written data until the test delivers it to the other end."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()

    def write(self, data: Any) -> None:
        self.written += data

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def close(self) -> None: ...


class Pieces(asyncio.Protocol):
    def __init__(self) -> None:
        self.received = bytearray()
        self.has_ended = False

    def connection_made(self, transport: Any) -> None:
        self.transport: asyncio.Transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data

    def eof_received(self) -> None:
        self.has_ended = True


class Buffered(Pieces, asyncio.BufferedProtocol):
    def get_buffer(self, sizehint: int) -> memoryview:
        self.buffer = memoryview(bytearray(random.choice((10, 1000, 100_000))))
        return self.buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.received += self.buffer[:nbytes]


def carry(wire: Wire, to: TlsProtocol) -> None:
    """Deliver the buffered data in pieces of random size."""
    while wire.written:
        size = min(random.choice((1, 30, 1500, 20_000)), len(wire.written))
        room = to.get_buffer(size)
        size = min(size, len(room))
        room[:size] = wire.written[:size]
        del wire.written[:size]
        to.buffer_updated(size)


@pytest.fixture
def contexts(tmp_path: Path) -> Contexts:
    certified(tmp_path, "n1")
    files = files_of(tmp_path, "n1")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(files.cert, files.key)
    return server, ssl.create_default_context(cafile=files.ca)


def linked(ends: list[Pieces], contexts: Contexts) -> tuple[list[TlsProtocol], list[Wire]]:
    """Return a server and a client that have completed the handshake, each with its transport."""
    loop, wires = asyncio.get_running_loop(), [Wire(), Wire()]
    links = [
        TlsProtocol(loop, ends[0], contexts[0], loop.create_future(), server_side=True),
        TlsProtocol(loop, ends[1], contexts[1], loop.create_future(), server_hostname="127.0.0.1"),
    ]
    for link, wire in zip(links, wires, strict=True):
        link.connection_made(wire)
    for _ in range(3):
        carry(wires[1], links[0])
        carry(wires[0], links[1])
    return links, wires


@pytest.mark.parametrize("kind", [Pieces, Buffered])
async def test_messages_arrive_whole_and_in_order(kind: type[Pieces], contexts: Contexts) -> None:
    random.seed(1)
    ends = [kind(), kind()]
    links, wires = linked(ends, contexts)
    sent = bytearray()
    for size in random.choices((1, 100, 5000, RECORD_BYTES, 100_000), k=200):
        message = random.randbytes(size)
        sent += message
        if random.random() < 0.5:
            ends[0].transport.write(message)
        else:  # as aiohttp does since Python 3.12.9
            pieces = (message[:40], message[40:])
            ends[0].transport.writelines(random.choice((pieces, iter(pieces))))
        if random.random() < 0.5:
            is_slow = random.random() < 0.2
            if is_slow:
                ends[1].transport.pause_reading()
            carry(wires[0], links[1])
            if is_slow:
                ends[1].transport.resume_reading()
                await asyncio.sleep(0)
    ends[0].transport.close()
    carry(wires[0], links[1])
    for _ in range(1000):  # a full buffer is followed by the next one in the loop's next turn
        await asyncio.sleep(0)
    assert ends[1].received == sent
    assert ends[1].has_ended


async def test_connection_closes_when_its_peer_is_gone_even_if_unread(contexts: Contexts) -> None:
    ends = [Pieces(), Pieces()]
    links, wires = linked(ends, contexts)
    ends[0].transport.pause_reading()
    ends[1].transport.write(b"last words" * 10_000)
    carry(wires[1], links[0])
    assert not links[0].eof_received(), "asyncio would keep the socket open"
    assert (ends[0].received, ends[0].has_ended) == (b"last words" * 10_000, True)
    for link in links:
        link.connection_lost(None)


async def test_aborted_tls_handshake_leaks_no_connection(
    contexts: Contexts,
) -> None:
    async def read(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(1000):
            begun.set()
        writer.close()
        ended.set()

    begun, ended = asyncio.Event(), asyncio.Event()
    async with await asyncio.start_server(read, "127.0.0.1", 0) as server:
        place = server.sockets[0].getsockname()
        task = asyncio.create_task(connect(Pieces, place, contexts[1]))
        async with asyncio.timeout(60):
            await begun.wait()
            task.cancel()
            await ended.wait()
