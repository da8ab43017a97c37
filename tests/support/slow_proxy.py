"""A proxy that limits the rate of each connection. Like a tunnel, it hides an upload's progress."""

from __future__ import annotations

import asyncio
from asyncio import StreamReader
from collections import Counter
from math import inf

from .tcp_proxy import Address, Chunks, TcpProxy

PIECE_BYTES = 8192


class SlowProxy(TcpProxy):
    def __init__(self, node: Address | None = None, bytes_per_s: float = inf) -> None:
        super().__init__(node)
        self.bytes_per_s = bytes_per_s
        self.carried: Counter[str] = Counter()
        """Bytes by direction: `up` and `down`."""
        self.stalls_at = inf
        """Total of bytes at which one connection stops for good."""
        self.sends_responses = asyncio.Event()
        self.sends_responses.set()

    def intercept(self, client: StreamReader, server: StreamReader) -> tuple[Chunks, Chunks]:
        return self._paced(client, "up"), self._paced(server, "down")

    async def _paced(self, reader: StreamReader, direction: str) -> Chunks:
        while data := await reader.read(PIECE_BYTES):
            self.carried[direction] += len(data)
            if self.carried.total() >= self.stalls_at and len(data) == PIECE_BYTES:
                self.stalls_at = inf
                await asyncio.Event().wait()
            if direction == "down":
                await self.sends_responses.wait()
            yield data
            await asyncio.sleep(len(data) / self.bytes_per_s)
