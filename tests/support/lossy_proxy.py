"""A proxy that forwards requests to a node, and drops selected responses."""

from __future__ import annotations

from asyncio import StreamReader
from collections.abc import Awaitable, Callable

from .tcp_proxy import Address, Chunks, TcpProxy, read_chunks


class LossyProxy(TcpProxy):
    """Drops the responses to the next `lose` requests that begin with the bytes `target`.

    Once the node has responded to such a request, the proxy runs `meanwhile` and cuts the
    connection.
    """

    def __init__(
        self,
        node: Address,
        target: bytes,
        lose: int,
        meanwhile: Callable[[], Awaitable[object]] | None = None,
    ) -> None:
        super().__init__(node)
        self.lose = lose
        self._meanwhile = meanwhile
        self._target = target

    def intercept(self, client: StreamReader, server: StreamReader) -> tuple[Chunks, Chunks]:
        loses_response = False

        async def requests() -> Chunks:
            nonlocal loses_response
            async for data in read_chunks(client):
                if self.lose and data.startswith(self._target):
                    self.lose -= 1
                    loses_response = True
                yield data

        async def responses() -> Chunks:
            async for data in read_chunks(server):
                if loses_response:
                    if self._meanwhile is not None:
                        await self._meanwhile()
                    return
                yield data

        return requests(), responses()
