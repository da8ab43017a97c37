"""A client that can leave after any byte, even within a TLS handshake or record."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from contextlib import suppress
from typing import Final

from support.waiting import DEADLINE_S

WAYS: Final = ("close", "half-close", "reset", "TLS shutdown")
"""The ways to leave. Without TLS, the last one is a close."""


class DepartingClient:
    """A TCP connection with a small receive buffer, so that unread responses block the node."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.bytes_left = 1 << 60
        """Bytes, counted on the wire, after which sending raises ConnectionAbortedError."""
        self.socket = socket.socket()
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._loop = asyncio.get_running_loop()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = tls and tls.wrap_bio(self._incoming, self._outgoing, False, "127.0.0.1")

    async def connect(self, address: tuple[str, int]) -> None:
        await self._loop.sock_connect(self.socket, address)
        while self._tls:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self.send_raw(self._outgoing.read())
                self._incoming.write(await self._receive_raw())
            else:
                await self.send_raw(self._outgoing.read())
                return

    def encode(self, data: bytes, *, is_last: bool = False) -> bytes:
        """Return the bytes on the wire for `data`; with `is_last`, a TLS shutdown follows them."""
        if not self._tls:
            return data
        self._tls.write(data)
        if is_last:
            with suppress(ssl.SSLWantReadError):
                self._tls.unwrap()
        return self._outgoing.read()

    async def send(self, data: bytes) -> None:
        await self.send_raw(self.encode(data))

    async def receive(self) -> bytes:
        """Return the next bytes. Raises ConnectionError at the end."""
        while self._tls:
            try:
                if data := self._tls.read(1 << 16):
                    return data
                raise ConnectionResetError
            except ssl.SSLWantReadError:
                self._incoming.write(await self._receive_raw())
        return await self._receive_raw()

    async def leave(self, way: str) -> None:
        """Close the socket; after a half-close, only once the node has closed its end."""
        async with asyncio.timeout(DEADLINE_S):
            with self.socket, suppress(OSError):
                if way == "reset":
                    no_linger = struct.pack("ii", 1, 0)
                    self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
                elif way == "half-close":
                    self.socket.shutdown(socket.SHUT_WR)
                    while True:
                        await self._receive_raw()
                elif way == "TLS shutdown" and self._tls:
                    with suppress(ssl.SSLError):
                        self._tls.unwrap()
                    self.socket.send(self._outgoing.read())

    async def send_raw(self, data: bytes) -> None:
        allowed = data[: self.bytes_left]
        self.bytes_left -= len(allowed)
        await self._loop.sock_sendall(self.socket, allowed)
        if len(allowed) < len(data):
            raise ConnectionAbortedError

    async def _receive_raw(self) -> bytes:
        if data := await self._loop.sock_recv(self.socket, 1 << 16):
            return data
        raise ConnectionResetError
