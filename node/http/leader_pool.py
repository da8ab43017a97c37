"""The pool of connections on which a follower forwards requests to the leader."""

from __future__ import annotations

import asyncio
from asyncio.sslproto import SSLProtocol
from dataclasses import dataclass, field
from typing import Any, Final

import aiohttp
from aiohttp.connector import Connection

from ...common.units import KiB

CONNECTING_MAX: Final = 32
"""The most connections that are being opened at a time."""
_TLS_BUFFER_BYTES: Final = 32 * KiB


@dataclass(slots=True)
class _Leader:
    address: str
    connecting: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CONNECTING_MAX))
    successes: int = 0
    """Number of requests that have got a connection."""


class LeaderPool(aiohttp.TCPConnector):
    """A connector that opens few connections at a time, and waits for a leader that is only busy.

    A burst of requests thus reuses connections, instead of costing both nodes a TLS handshake each.
    """

    _leader: _Leader | None = None

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """Return a connection. Raises TimeoutError if no request got one for `timeout.connect`."""
        assert timeout.total is not None
        assert timeout.connect is not None
        if self._leader is None or self._leader.address != req.url.raw_authority:
            self._leader = _Leader(req.url.raw_authority)
        leader = self._leader
        # End before the total timeout, which would report an unsent request's outcome as unknown.
        async with asyncio.timeout(max(timeout.connect, timeout.total - timeout.connect)):
            while True:
                successes = leader.successes
                try:
                    return await self._attempt(leader, req, traces, timeout)
                except TimeoutError:
                    if leader.successes == successes:
                        raise

    async def _attempt(
        self,
        leader: _Leader,
        request: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,
    ) -> Connection:
        async with asyncio.timeout(timeout.connect if leader.connecting.locked() else None):
            await leader.connecting.acquire()
        try:
            connection = await super().connect(request, traces, timeout)
        finally:
            leader.connecting.release()
        leader.successes += 1
        if request.is_ssl() and connection.transport is not None:
            # TLS would buffer half a megabyte of a large append, and never shrink that buffer.
            connection.transport.set_write_buffer_limits(_TLS_BUFFER_BYTES)
        return connection


def limit_tls_reads() -> None:
    """Shrink asyncio's read buffer of each TLS connection; for a node in a process of its own.

    A follower has a connection for each waiting worker, and aiohttp offers no other way to set it.
    """
    SSLProtocol.max_size = _TLS_BUFFER_BYTES
