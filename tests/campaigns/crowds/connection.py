"""A client's connection on a bare socket, which can be slow, stall, or hang up."""

from __future__ import annotations

import asyncio
import math
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import NamedTuple, Self

from cute_logger.common.units import KiB
from cute_logger.testing.cluster import HOST

SLOW_BYTES_PER_S = 250_000
"""The rate of a slow link: 2 Mbit/s."""
_PIECE_BYTES = 256 * KiB
_SLOW_PIECE_BYTES = 64 * KiB
"""The receive buffer of a link that is not fast, and the most that it moves at a time."""
_ETHERNET_SEGMENT_BYTES = 1448
_UNSENT_BYTES = KiB
"""The end of a large request, which an interrupted client never sends."""


class Interrupted(Exception):
    """The client has stopped in the middle of a large transfer, as its link prescribes."""


class Link(NamedTuple):
    slow_until: float = 0.0
    """The time on the monotonic clock until which the link is slow."""
    is_interrupted: bool = False
    """Whether the client stops after the beginning of a response, or before a request's end."""
    has_default_socket: bool = False
    """Whether a slow or interrupted link has loopback's large buffers, as a local proxy does."""


FAST = Link()
SLOW = Link(slow_until=math.inf)
INTERRUPTED = Link(is_interrupted=True)


class Connection:
    """One connection to a node. Its methods raise OSError and Interrupted."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._socket = socket.socket()
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if link != FAST and not link.has_default_socket:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _ETHERNET_SEGMENT_BYTES)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SLOW_PIECE_BYTES)
        self._buffer = b""
        self._received_bytes = 0
        self._free_at = 0.0
        """The time at which a slow link has carried all that it was given."""

    @classmethod
    async def open(cls, port: int, trust: ssl.SSLContext | None, link: Link = FAST) -> Self:
        self = cls(link)
        try:
            await asyncio.get_running_loop().sock_connect(self._socket, (HOST, port))
            if trust is not None:
                self._socket = trust.wrap_socket(
                    self._socket, server_hostname=HOST, do_handshake_on_connect=False
                )
                await self._when_ready(self._socket.do_handshake)
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        self._socket.close()

    async def send(self, data: bytes) -> None:
        is_cut = self._link.is_interrupted and len(data) > _SLOW_PIECE_BYTES
        rest = memoryview(data)[: -_UNSENT_BYTES if is_cut else None]
        while rest:
            piece = rest[: self._piece_bytes()]
            sent = await self._when_ready(self._socket.send, piece, is_write=True)
            rest = rest[sent:]
            await self._pace(sent)
        if is_cut:
            raise Interrupted

    async def read(self, size: int) -> bytes:
        return b"".join([piece async for piece in self.pieces(size)])

    async def read_until(self, end: bytes) -> bytes:
        """Return the bytes before the next `end`, and skip that."""
        while end not in self._buffer:
            self._buffer += await self.receive()
        found, _, self._buffer = self._buffer.partition(end)
        return found

    async def pieces(self, size: int) -> AsyncIterator[bytes]:
        """Yield the next `size` bytes as they arrive."""
        while size:
            data = self._buffer or await self.receive()
            piece, self._buffer = data[:size], data[size:]
            size -= len(piece)
            yield piece

    async def receive(self) -> bytes:
        """Return the next bytes from the socket, bypassing the buffer of the other methods."""
        if self._link.is_interrupted and self._received_bytes >= _SLOW_PIECE_BYTES:
            raise Interrupted
        room = self._piece_bytes()
        pieces = [await self._when_ready(self._socket.recv, room)]
        if not pieces[0]:
            raise ConnectionResetError("the node closed the connection")
        with suppress(OSError):  # TLS returns one record at a time; an error comes again
            while pieces[-1] and (room := room - len(pieces[-1])):
                pieces.append(self._socket.recv(room))
        data = b"".join(pieces)
        self._received_bytes += len(data)
        await self._pace(len(data))
        return data

    def _piece_bytes(self) -> int:
        return _PIECE_BYTES if self._link == FAST else _SLOW_PIECE_BYTES

    async def _pace(self, size: int) -> None:
        """Wait until the link has carried `size` bytes; on a fast one, let other clients run."""
        now = time.monotonic()
        if now < self._link.slow_until:
            late_s_max = 0.1  # a late timer does not lower the rate
            self._free_at = max(self._free_at, now - late_s_max) + size / SLOW_BYTES_PER_S
        await asyncio.sleep(max(0.0, self._free_at - now))

    async def _when_ready[T](
        self, operation: Callable[..., T], *arguments: object, is_write: bool = False
    ) -> T:
        """Repeat an operation of the socket until it no longer has to wait for the network."""
        while True:
            try:
                return operation(*arguments)
            except ssl.SSLWantReadError:
                needs_room = False
            except ssl.SSLWantWriteError:
                needs_room = True
            except BlockingIOError:
                needs_room = is_write
            await self._until_ready(needs_room=needs_room)

    async def _until_ready(self, *, needs_room: bool) -> None:
        loop, ready, number = asyncio.get_running_loop(), asyncio.Event(), self._socket.fileno()
        (loop.add_writer if needs_room else loop.add_reader)(number, ready.set)
        try:
            await ready.wait()
        finally:
            (loop.remove_writer if needs_room else loop.remove_reader)(number)
