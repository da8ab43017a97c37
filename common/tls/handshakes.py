"""Accepted connections, until their TLS handshake is complete.

Unauthenticated peers get bounded resources: a limited number of handshakes are in progress on a
port, and the oldest one makes room for the next; none waits for its peer above `HANDSHAKE_S`.
A connection without TLS is recognised by the first byte.

A handshake costs as much as many messages, so only one starts per event loop iteration: a burst of
a hundred must not delay the leader's heartbeats. A client that has left by its turn costs no
signature and no iteration, or clients that time out and reconnect would keep a slow node slow.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Literal, TypeAlias, cast

from .protocol import RECORD_BYTES, TlsProtocol

BACKLOG: Final = 1024
"""Size of the kernel's queue of connections that wait to be accepted."""
ACCEPTED_MAX: Final = 16
"""The most connections accepted per event loop iteration.

When descriptors run out, asyncio fails and sets a timer for each attempt.
"""
HANDSHAKE_S: Final = 10.0
CLOSING_S: Final = 5.0
"""Time that the other end has to confirm a TLS shutdown."""
_HANDSHAKE_RECORD: Final = 22
"""The first byte of a TLS connection."""
_FIRST_READ_BYTES: Final = 4096
"""The most bytes held for a connection that waits for its handshake."""
_SOCKET_BYTES: Final = 256 * 1024

SpeaksClear: TypeAlias = Callable[[asyncio.Transport, bytes], None]
"""A callback that takes over a plaintext connection, with its first bytes."""
Outcome: TypeAlias = Literal["completed", "failed", "abandoned", "timed_out", "evicted"]
"""The end of a handshake. It is abandoned if the client left before the server's first response."""


async def listen(
    accept: Callable[[], asyncio.BaseProtocol], host: str, port: int
) -> asyncio.Server:
    """Listen, with `accept` as the protocol factory. Raises OSError.

    asyncio uses one number for both the listen backlog and the connections accepted at a time;
    under a flood these must differ.
    """
    loop = asyncio.get_running_loop()
    server = await loop.create_server(accept, host, port, backlog=ACCEPTED_MAX)
    for listening in server.sockets:
        with socket.socket(fileno=os.dup(listening.fileno())) as same:
            same.listen(BACKLOG)
    return server


async def stop_listening(server: asyncio.Server) -> None:
    """Stop accepting; on return, every accepted connection has been passed to its protocol.

    asyncio leaks an accepted connection if the server is closed before its transport is created.
    """
    for listening in server.sockets:
        asyncio.get_running_loop().remove_reader(listening.fileno())
    await asyncio.sleep(0)  # connections are made
    await asyncio.sleep(0)  # and given to their protocols
    server.close()


class Handshakes:
    """The handshakes in progress on one port.

    Their limit is `in_flight_max`, plus `free_slots()`: the number of further connections that the
    port may have. A burst of clients thus waits with the descriptors that it will use afterwards.
    Those that end are counted in `outcomes`.
    """

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        speaks_clear: SpeaksClear,
        in_flight_max: int,
        free_slots: Callable[[], int] = lambda: 0,
        outcomes: Counter[Outcome] | None = None,
    ) -> None:
        self._outcomes: Counter[Outcome] = Counter() if outcomes is None else outcomes
        self._in_flight_max = in_flight_max
        self._free_slots = free_slots
        self.context = context
        self.speaks_clear = speaks_clear
        self.buffer = bytearray(_SOCKET_BYTES)
        self._in_flight: dict[asyncio.Transport, asyncio.TimerHandle] = {}
        self._responses: dict[asyncio.Transport, Callable[[], None]] = {}
        """Callbacks that respond to a ClientHello, queued to run one per event loop iteration."""
        self._is_responding = False

    def begin(self, transport: asyncio.Transport) -> None:
        while len(self._in_flight) >= self._in_flight_max + self._free_slots():
            self.abort(next(iter(self._in_flight)), "evicted")
        self._start_timer(transport)

    def _start_timer(self, transport: asyncio.Transport) -> None:
        timer = asyncio.get_running_loop().call_later(
            HANDSHAKE_S, self.abort, transport, "timed_out"
        )
        self._in_flight[transport] = timer

    def abort(self, transport: asyncio.Transport, outcome: Outcome) -> None:
        self.end(transport, outcome)
        transport.abort()

    def end(self, transport: asyncio.Transport, outcome: Outcome | None = None) -> None:
        """Forget a connection, and count its first `outcome`; None if it began no handshake."""
        self._responses.pop(transport, None)
        timer = self._in_flight.pop(transport, None)
        if timer is None:
            return
        timer.cancel()
        if outcome is not None:
            self._outcomes[outcome] += 1

    def queue_response(self, transport: asyncio.Transport, respond: Callable[[], None]) -> None:
        self._in_flight[transport].cancel()  # the client is not to blame for this wait
        self._responses[transport] = respond
        if not self._is_responding:
            self._is_responding = True
            asyncio.get_running_loop().call_soon(self._respond)

    def _respond(self) -> None:
        if not self._responses:
            self._is_responding = False
            return
        asyncio.get_running_loop().call_soon(self._respond)
        while self._responses:
            transport = self._next_in_line()
            self._start_timer(transport)
            self._responses.pop(transport)()
            if transport in self._in_flight:  # otherwise its client had left
                return

    def _next_in_line(self) -> asyncio.Transport:
        # In arrival order, a lasting flood would leave only clients that have given up to answer.
        is_long = len(self._responses) > self._in_flight_max
        return next(reversed(self._responses) if is_long else iter(self._responses))

    def close(self) -> None:
        for transport in self._in_flight:
            transport.abort()


class ServerTlsProtocol(TlsProtocol):
    """A server's TLS protocol that shares one receive buffer with all others on its port.

    Received bytes are decrypted at once, and asyncio's 256 KiB per connection is too much for
    thousands of connections.
    """

    def __init__(
        self, inside: asyncio.BaseProtocol, handshakes: Handshakes, shaken: asyncio.Future[None]
    ) -> None:
        super().__init__(
            asyncio.get_running_loop(),
            inside,
            handshakes.context(),
            shaken,
            server_side=True,
            ssl_shutdown_timeout=CLOSING_S,
        )
        self._ssl_buffer = handshakes.buffer
        self._ssl_buffer_view = memoryview(handshakes.buffer)


class PendingConnection(asyncio.Protocol):
    """An accepted connection before its TLS handshake; the protocol `inside` gets it afterwards."""

    def __init__(
        self,
        handshakes: Handshakes,
        inside: asyncio.BaseProtocol,
        tls: type[ServerTlsProtocol] = ServerTlsProtocol,
    ) -> None:
        self._handshakes = handshakes
        self._tls = tls
        self._inside = inside
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        cast("Any", transport).max_size = _FIRST_READ_BYTES
        self._handshakes.begin(self._transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._handshakes.end(self._transport)

    def data_received(self, data: bytes) -> None:
        if data[0] != _HANDSHAKE_RECORD:
            self._handshakes.end(self._transport, "failed")
            self._handshakes.speaks_clear(self._transport, data)
            return
        self._transport.pause_reading()
        self._handshakes.queue_response(self._transport, partial(self._respond, data))

    def _respond(self, begun: bytes) -> None:
        """Answer the first message of a handshake, unless the client has left."""
        data = self._with_later_bytes(begun)
        if data is None:
            self._handshakes.abort(self._transport, "abandoned")
            return
        self._transport.resume_reading()
        shaken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        shaken.add_done_callback(self._on_handshake_done)
        wrapped = self._tls(self._inside, self._handshakes, shaken)
        self._transport.set_protocol(wrapped)
        wrapped.connection_made(self._transport)
        wrapped.get_buffer(len(data))[: len(data)] = data
        wrapped.buffer_updated(len(data))

    def _with_later_bytes(self, data: bytes) -> bytes | None:
        """Return `data` and what has arrived since, up to a record; None if the client has left.

        A paused transport misses the end of its connection, which may follow unread bytes.
        """
        if self._transport.is_closing():
            return None
        descriptor = self._transport.get_extra_info("socket").fileno()
        while len(data) < RECORD_BYTES:
            try:
                more = os.read(descriptor, RECORD_BYTES - len(data))
            except BlockingIOError:
                break
            except OSError:
                return None
            if not more:
                return None
            data += more
        return data

    def _on_handshake_done(self, done: asyncio.Future[None]) -> None:
        self._handshakes.end(self._transport, "failed" if done.exception() else "completed")
