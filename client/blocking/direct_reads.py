"""The direct connections for reads, which speak HTTP; see `direct.py`."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Collection
from time import monotonic

from ..transport import http
from ..transport.failures import NoResponse
from ..transport.response_parser import ResponseParser
from .direct import DirectPool, DirectSocket


class DirectHttp(DirectSocket[ResponseParser]):
    """A direct connection for reads."""

    def __init__(self, node: str, connected: socket.socket) -> None:
        super().__init__(node, connected)
        # It has room for a whole TLS record, so that no decrypted bytes are hidden from `poll`.
        self._buffer = memoryview(bytearray(http.RECEIVED_BYTES_MAX))
        self._response: ResponseParser | None = None

    async def handshake(self, token: str | None) -> None:
        await super().handshake(token)
        self._is_idle = True

    def is_usable(self, now: float) -> bool:
        if now - self._used_at >= http.IDLE_S:
            return False
        try:  # the session tickets of TLS make a socket readable, but are no data
            return not self._poll.poll(0) or self._try_step(lambda: self._socket.recv(1)) is None
        except NoResponse:
            return False

    def read(self, request: bytes, wait_s: float) -> ResponseParser | None:
        """Send a request and return its response; None if that takes longer than `wait_s`, or the
        socket is full. Raises NoResponse.
        """
        self._response = ResponseParser(http.HEAD_BYTES_MAX, http.RESERVED_BYTES_MAX)
        if not self._start_request(request):
            return None
        deadline = self._used_at + wait_s
        while wait_s > 0 and self._poll.poll(wait_s * 1000):
            if (response := self._try_step(self._receive_response)) is not None:
                return response
            wait_s = deadline - monotonic()
        return None

    def _receive_response(self) -> ResponseParser:
        response = self._response
        assert response is not None
        if size := self._socket.recv_into(response.missing or self._buffer):
            response.feed(self._buffer, size)
        elif response.status:
            response.feed_eof()
        else:
            raise NoResponse("the connection was closed")
        if not response.is_complete:
            raise BlockingIOError
        has_excess = isinstance(self._socket, ssl.SSLSocket) and self._socket.pending() > 0
        self._response = None
        self._is_idle = response.is_persistent and not has_excess
        return response


class DirectReads:
    """A `DirectPool` for each node that serves reads, since `read_from` rotates among them."""

    def __init__(self, trust: ssl.SSLContext | None) -> None:
        self.pools: dict[str, DirectPool[DirectHttp]] = {}
        """The pools by URL. Only the event loop changes this."""
        self._trust = trust
        self._missed_at = float("-inf")
        self._is_closed = False

    async def record_miss(self, node: str, known_urls: Collection[str]) -> None:
        """Note that `node` has served a read that found no direct connection.

        One is opened if reads are frequent enough to use it. Those to former nodes are closed.
        """
        now = monotonic()
        if now - self._missed_at < http.IDLE_S and not self._is_closed:
            self.pools.setdefault(node, DirectPool(self._trust, None, DirectHttp)).open_soon(node)
        self._missed_at = now
        former = [self.pools.pop(url) for url in [*self.pools] if url not in known_urls]
        for pool in former:
            await pool.close()

    async def close(self) -> None:
        self._is_closed = True
        for pool in [*self.pools.values()]:
            await pool.close()
