"""The tests' TCP proxy. Subclasses add faults through its hooks."""

from __future__ import annotations

import asyncio
from asyncio import StreamReader, StreamWriter
from collections.abc import AsyncIterator, Collection
from contextlib import suppress
from typing import Final, Self, TypeAlias

from cute_logger.common.tls import handshakes

from .ports import free_ports
from .simulation import IS_SIMULATED

Address: TypeAlias = tuple[str, int]
Chunks: TypeAlias = AsyncIterator[bytes]

CHUNK_BYTES: Final = 1 << 20


class TcpProxy:
    """A proxy to `node`, which may be changed for new connections. It can be restarted."""

    def __init__(
        self, node: Address | None = None, host: str = "127.0.0.1", port: int | None = None
    ) -> None:
        self.node = node
        self.host = host
        self.port = free_ports(1)[0] if port is None else port
        self.open: set[StreamWriter] = set()
        """Both sides of each connection that neither the client nor the server has closed."""
        self._listeners: dict[int, asyncio.Server] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def url(self) -> str:
        return f"http://{self.host}:{self.port}"

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        if IS_SIMULATED:  # hooks recognize a request by the beginning of a chunk
            from .simulation.system import deliver_writes_whole

            deliver_writes_whole()
        self.port = await self._listen(self.port)

    async def stop(self) -> None:
        """Close the open connections, and refuse new ones until `start`."""
        for listener in [*self._listeners.values()]:
            await handshakes.stop_listening(listener)
        self.stop_listening()
        await self.reload()

    def stop_listening(self) -> None:
        for listener in self._listeners.values():
            listener.close()
        self._listeners.clear()

    def cut(self) -> None:
        """Close the open connections; new ones are accepted."""
        while self.open:
            side = self.open.pop()  # it warns if it is collected before it closes
            side.transport.abort()
        for task in self._tasks:
            task.cancel()

    async def reload(self) -> None:
        """Close the open connections, and wait until they have ended."""
        self.cut()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # ---- hooks

    def servers_for(self, port: int) -> Collection[Address]:
        """Return the servers to try, in order, for a client that has connected to `port`."""
        return [self.node] if self.node else []

    def intercept(self, client: StreamReader, server: StreamReader) -> tuple[Chunks, Chunks]:
        """Return a connection's requests and responses, as they are to be forwarded.

        The end of the requests closes the server's side; the end of the responses closes both.
        """
        return read_chunks(client), read_chunks(server)

    # ---- forwarding

    async def _listen(self, port: int) -> int:
        listener = await asyncio.start_server(self._accept, self.host, port)
        bound_port = listener.sockets[0].getsockname()[1]
        self._listeners[bound_port] = listener
        return bound_port

    def _accept(self, from_client: StreamReader, to_client: StreamWriter) -> None:
        if not self._listeners:
            to_client.transport.abort()
            return
        self.open.add(to_client)
        task = asyncio.create_task(self._serve(from_client, to_client))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, from_client: StreamReader, to_client: StreamWriter) -> None:
        try:
            for address in self.servers_for(to_client.get_extra_info("sockname")[1]):
                try:
                    from_server, to_server = await asyncio.open_connection(*address)
                except OSError:
                    continue
                requests, responses = self.intercept(from_client, from_server)
                await self._forward(requests, to_server, responses, to_client)
                return
        finally:
            self._close(to_client)

    async def _forward(
        self, requests: Chunks, to_server: StreamWriter, responses: Chunks, to_client: StreamWriter
    ) -> None:
        async def forward_requests() -> None:
            await _copy(requests, to_server)
            self.open.discard(to_client)
            self._close(to_server)

        self.open.add(to_server)
        forwarding = asyncio.create_task(forward_requests())
        try:
            await _copy(responses, to_client)
        finally:
            forwarding.cancel()
            self._close(to_server)

    def _close(self, side: StreamWriter) -> None:
        self.open.discard(side)
        side.close()


class SilentAddress(TcpProxy):
    """An address that never responds, like one behind a firewall. It records who waits for it."""

    def __init__(self) -> None:
        super().__init__()
        self.requests: list[bytes] = []
        """The first bytes of each connection."""

    async def _serve(self, from_client: StreamReader, to_client: StreamWriter) -> None:
        with suppress(OSError):
            if first := await from_client.read(100):
                self.requests.append(first)


async def read_chunks(reader: StreamReader) -> Chunks:
    while data := await reader.read(CHUNK_BYTES):
        yield data


async def _copy(chunks: Chunks, target: StreamWriter) -> None:
    with suppress(OSError, EOFError):
        async for data in chunks:
            if not target.is_closing():
                target.write(data)
