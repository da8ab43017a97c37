"""The proxies between a client and the cluster in the table: one that loses data, and a tunnel."""

from __future__ import annotations

import asyncio
import threading
from asyncio import StreamReader
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from itertools import cycle
from typing import Literal, TypeAlias

from support.netns import Network
from support.tcp_proxy import Address, Chunks, TcpProxy
from support.waiting import until

Loss: TypeAlias = Literal["drop", "late drop", "response", "cut"]
"""A fault of a connection that carries a large transfer.

- `drop`: it goes silent in both directions, and stays open.
- `late drop`: the same after the request has crawled for `CRAWL_S`.
- `response`: the request arrives, but its response does not.
- `cut`: it is closed.
"""
LOSS_AT_BYTES = 60_000
CRAWL_S = 9
CRAWL_BYTES_PER_S = 16_384
PIECE_BYTES = 16_384


class Relay(TcpProxy):
    """A round robin. Each of `losses` strikes one message that exceeds `LOSS_AT_BYTES`."""

    def __init__(self, nodes: Sequence[Address], host: str) -> None:
        super().__init__(host=host)
        self.losses: list[Loss] = []
        self.has_seen_http_append = False
        self._nodes = cycle(nodes)

    def servers_for(self, port: int) -> Collection[Address]:
        return [next(self._nodes)]

    def intercept(self, client: StreamReader, server: StreamReader) -> tuple[Chunks, Chunks]:
        connection = _Connection(self)
        return connection.requests(client), connection.responses(server)


class _Connection:
    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._sender: StreamReader | None = None
        self._message_bytes = 0
        """Bytes since the direction last changed, so that many small probes attract no loss."""
        self._loss: Loss | None = None

    def _count(self, sender: StreamReader, data: bytes) -> None:
        if sender is not self._sender:
            self._sender = sender
            self._message_bytes = 0
        self._message_bytes += len(data)
        if self._loss is None and self._relay.losses and self._message_bytes > LOSS_AT_BYTES:
            self._loss = self._relay.losses.pop(0)

    async def requests(self, client: StreamReader) -> Chunks:
        crawled_s = 0.0
        while data := await client.read(PIECE_BYTES):
            self._relay.has_seen_http_append |= b"/records HTTP/" in data
            self._count(client, data)
            if self._loss == "cut":
                return
            if self._loss in (None, "response"):
                yield data
            elif self._loss == "late drop" and crawled_s < CRAWL_S:
                yield data
                pause_s = len(data) / CRAWL_BYTES_PER_S
                await asyncio.sleep(pause_s)
                crawled_s += pause_s

    async def responses(self, server: StreamReader) -> Chunks:
        while data := await server.read(PIECE_BYTES):
            self._count(server, data)
            if self._loss is None:
                yield data
        if self._loss not in (None, "cut"):
            await asyncio.Event().wait()  # the client does not learn that the node has closed


@asynccontextmanager
async def tunnel(network: Network, link: str, port: int, target: Address) -> AsyncIterator[None]:
    """Forward a port on the loopback behind `link`. Like SSH, this accepts an upload at once."""
    is_listening = threading.Event()
    must_stop = threading.Event()

    async def serve() -> None:
        async with TcpProxy(target, port=port):
            is_listening.set()
            await asyncio.to_thread(must_stop.wait)

    def serve_behind_link() -> None:
        with network.entered(link):
            asyncio.run(serve())

    thread = threading.Thread(target=serve_behind_link)
    thread.start()
    try:
        await until(is_listening.is_set, "the tunnel")
        yield
    finally:
        must_stop.set()
        await asyncio.to_thread(thread.join)
