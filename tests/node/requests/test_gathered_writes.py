"""Gathered writes: the peer gets every byte once and in order, whatever the socket's state."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from cute_logger.common.tls.protocol import connect
from cute_logger.common.units import KiB, MiB
from cute_logger.node.requests.gathered_writes import BYTES_MAX, BYTES_MIN, PARTS_MAX, send_gathered
from support.certificates import HOST, certified, files_of
from support.seeds import seeds
from support.waiting import until

pytestmark = pytest.mark.interpreter

LARGE = [b"head", Random(0).randbytes(BYTES_MIN), b"", memoryview(b"tail")]


class Sender(asyncio.Protocol):
    is_lost = False

    def connection_made(self, transport: Any) -> None:
        self.transport: asyncio.Transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True

    def send(self, parts: list[Any]) -> int:
        """Send `parts` as a connection does; return the number of bytes that were gathered."""
        rest = b"".join(send_gathered(self.transport, parts))
        self.transport.write(rest)
        return sum(map(len, parts)) - len(rest)


class Link(NamedTuple):
    sender: Sender
    reader: asyncio.StreamReader
    peer: asyncio.StreamWriter

    async def check_received(self, parts: list[Any]) -> None:
        self.sender.transport.close()
        async with asyncio.timeout(120):
            assert await self.reader.read() == b"".join(parts)


@asynccontextmanager
async def linked(certificates: Path | None = None) -> AsyncIterator[Link]:
    serving = calling = None
    if certificates is not None:
        certified(certificates, "n1")
        files, serving = files_of(certificates, "n1"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        serving.load_cert_chain(files.cert, files.key)
        calling = ssl.create_default_context(cafile=files.ca)
    accepted, sender = asyncio.Queue(), Sender()
    server = await asyncio.start_server(
        lambda *ends: accepted.put_nowait(ends), HOST, 0, ssl=serving
    )
    await connect(lambda: sender, server.sockets[0].getsockname(), calling)
    link = Link(sender, *await accepted.get())
    try:
        yield link
    finally:
        link.peer.transport.abort()
        if not sender.is_lost:
            sender.transport.abort()
        server.close()
        await until(lambda: sender.is_lost)


@pytest.mark.parametrize("seed", seeds(3))
async def test_partial_sends_and_buffered_bytes_keep_their_order(seed: int) -> None:
    random = Random(seed)
    parts = [random.randbytes(random.choice([0, 16, 5000, 50_000])) for _ in range(100)]
    async with linked() as link:
        connected = link.sender.transport.get_extra_info("socket")
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 * KiB)
        assert 0 < link.sender.send(parts) < sum(map(len, parts))
        await link.reader.readexactly(1)  # the socket has room again before the transport knows
        assert link.sender.transport.get_write_buffer_size()
        assert link.sender.send(LARGE) == 0
        await link.check_received([b"".join(parts)[1:], *LARGE])


async def test_send_may_end_at_any_byte(monkeypatch: pytest.MonkeyPatch) -> None:
    parts, writev = [b"ab", b"", b"c", memoryview(b"def"), bytearray(b"gh"), *LARGE], os.writev
    async with linked() as link:
        for count in range(14):
            monkeypatch.setattr(os, "writev", lambda fd, sent, n=count: writev(fd, [head(sent, n)]))
            assert link.sender.send(parts) == count
            assert await link.reader.readexactly(sum(map(len, parts))) == b"".join(parts)


def head(parts: list[Any], count: int) -> bytes:
    return b"".join(parts)[:count]


@pytest.mark.parametrize(
    ("sizes", "gathered_max"),
    [
        ([BYTES_MIN - 1], 0),
        ([200] * 3 * PARTS_MAX, 200 * PARTS_MAX),
        ([BYTES_MAX + 1, 1], 0),
        ([MiB, BYTES_MAX], MiB),
    ],
    ids=["small", "many parts", "huge first part", "huge second part"],
)
async def test_one_system_call_is_bounded(sizes: list[int], gathered_max: int) -> None:
    parts = [*map(Random(0).randbytes, sizes)]
    async with linked() as link:
        assert bool(gathered_max) <= link.sender.send(parts) <= gathered_max
        await link.check_received(parts)


async def test_full_socket_leaves_everything_to_the_transport() -> None:
    async with linked() as link:
        sent = []
        while (rest := send_gathered(link.sender.transport, LARGE)) is not LARGE:
            sent.append(head(LARGE, sum(map(len, LARGE)) - sum(map(len, rest))))
        link.sender.send(LARGE)
        await link.check_received([*sent, *LARGE])


async def test_nothing_bypasses_tls(tmp_path: Path) -> None:
    async with linked(tmp_path) as link:
        assert link.sender.send(LARGE) == 0
        await link.check_received(LARGE)
        assert send_gathered(link.sender.transport, LARGE) is LARGE


async def test_reset_by_the_peer_ends_the_connection() -> None:
    async with linked() as link:
        link.sender.transport.pause_reading()  # only a write can notice the reset
        peer = link.peer.get_extra_info("socket")
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        link.peer.transport.abort()
        await until(lambda: peer.fileno() < 0)

        def has_failed() -> bool:
            link.sender.send(LARGE)
            return link.sender.transport.is_closing()

        await until(has_failed)
        await until(lambda: link.sender.is_lost)
        assert send_gathered(link.sender.transport, LARGE) is LARGE


async def test_nothing_is_sent_after_a_close() -> None:
    async with linked() as link:
        link.sender.transport.close()
        assert send_gathered(link.sender.transport, LARGE) is LARGE
        await link.check_received([])


async def test_send_needs_no_free_descriptor() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with linked() as link:
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            gathered = link.sender.send(LARGE)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert gathered > 0
        await link.check_received(LARGE)
