"""A TCP proxy that closes its connections or is down for a while, and an address that is silent."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Self

from .ports import free_ports


class _Listener:
    def __init__(self) -> None:
        self._port = free_ports(1)[0]
        self.url = f"http://127.0.0.1:{self._port}"
        self._server: asyncio.Server
        self._serving: set[asyncio.Task[None]] = set()
        self._open: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self._port)

    async def stop(self) -> None:
        """Close the open connections, and refuse new ones."""
        self._server.close()
        await self.reload()

    async def reload(self) -> None:
        """Close the open connections; new ones are accepted."""
        while self._open:
            self._open.pop().transport.abort()
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._server.is_serving():
            writer.transport.abort()
            return
        self._open.add(writer)
        task = asyncio.create_task(self._serve(reader, writer))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        raise NotImplementedError


class RestartingProxy(_Listener):
    """A proxy to `node`, which may be changed for new connections."""

    def __init__(self, node: tuple[str, int]) -> None:
        super().__init__()
        self.node = node

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            from_node, to_node = await asyncio.open_connection(*self.node)
        except OSError:
            writer.transport.abort()
            return
        self._open.add(to_node)
        await asyncio.gather(_copy(reader, to_node), _copy(from_node, writer))


class SilentAddress(_Listener):
    """An address that never responds, like one behind a firewall. It records who waits for it."""

    def __init__(self) -> None:
        super().__init__()
        self.requests: list[bytes] = []
        """The first bytes of each connection."""

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            if first := await reader.read(100):
                self.requests.append(first)


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await source.read(1 << 16):
            target.write(data)
    target.close()
