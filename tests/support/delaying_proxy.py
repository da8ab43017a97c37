"""A proxy that stands for a long link: it delays all bytes, and does not limit their rate."""

from __future__ import annotations

import asyncio
from asyncio import StreamReader
from contextlib import suppress
from time import monotonic

from .tcp_proxy import Chunks, TcpProxy, read_chunks


class DelayingProxy(TcpProxy):
    round_trip_s = 0.0

    def intercept(self, client: StreamReader, server: StreamReader) -> tuple[Chunks, Chunks]:
        return self._delayed(client), self._delayed(server)

    async def _delayed(self, reader: StreamReader) -> Chunks:
        arrived = asyncio.Queue[tuple[float, bytes] | None]()

        async def receive() -> None:
            with suppress(OSError):
                async for data in read_chunks(reader):
                    arrived.put_nowait((monotonic() + self.round_trip_s / 2, data))
            arrived.put_nowait(None)

        receiving = asyncio.create_task(receive())
        try:
            while (chunk := await arrived.get()) is not None:
                due, data = chunk
                await asyncio.sleep(due - monotonic())
                yield data
        finally:
            receiving.cancel()
