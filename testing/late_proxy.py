"""An HTTP load balancer that delivers administrative writes late, and more than once."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from random import Random
from typing import Final, Literal, Self, TypeAlias
from urllib.parse import urlsplit

from ..common.frames import PREAMBLE
from ..common.tls.handshakes import stop_listening

Fate: TypeAlias = Literal["pass", "hold", "lose response"]
"""The treatment of a write. Unless it passes, the proxy closes the client's connection."""

COPIES_MAX: Final = 100
_WRITE: Final = re.compile(rb"(PUT|PATCH|DELETE|POST) (?!\S*/(records|tx|producers)[ ?])")
_LENGTH: Final = re.compile(rb"\r\ncontent-length: *([0-9]+)", re.IGNORECASE)
_REFUSAL: Final = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class LateProxy:
    """Sends each request to a random node, and keeps a copy of each write that is not an append.

    It refuses frames and `GET /v1/cluster`, so that its client finds no way around it.
    """

    def __init__(
        self, urls: Sequence[str], random: Random, host: str = "127.0.0.1", timeout_s: float = 60
    ) -> None:
        self.url = ""
        self.choose_fate: Callable[[], Fate] = lambda: "pass"
        self.copies: deque[bytes] = deque(maxlen=COPIES_MAX)
        self._urls = urls
        self._random = random
        self._host = host
        self._timeout_s = timeout_s
        self._server: asyncio.Server
        self._connections: dict[asyncio.Task[None], None] = {}

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, self._host, 0)
        self.url = f"http://{self._host}:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        await stop_listening(self._server)
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def deliver(self, request: bytes) -> bytes:
        """Send a request to a node, and return the response. Raises OSError, EOFError."""
        node = urlsplit(self._random.choice(self._urls))
        async with asyncio.timeout(self._timeout_s):
            reader, writer = await asyncio.open_connection(node.hostname, node.port)
            with closing(writer):
                writer.write(request)
                return await _read_message(reader)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections[task] = None
        task.add_done_callback(self._connections.pop)
        task.add_done_callback(lambda _: writer.close())  # it may be cancelled before it begins

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            while (start := await reader.readexactly(len(PREAMBLE))) != PREAMBLE:
                request = start + await _read_message(reader)
                if request.startswith(b"GET /v1/cluster "):
                    break
                if (response := await self._respond(request)) is None:
                    return
                writer.write(response)
            writer.write(_REFUSAL)

    async def _respond(self, request: bytes) -> bytes | None:
        if not _WRITE.match(request):
            return await self.deliver(request)
        self.copies.append(request)
        fate = self.choose_fate()
        if fate == "hold":
            return None
        response = await self.deliver(request)
        return response if fate == "pass" else None


async def _read_message(reader: asyncio.StreamReader) -> bytes:
    head = await reader.readuntil(b"\r\n\r\n")
    length = _LENGTH.search(head)
    return head + await reader.readexactly(int(length[1]) if length else 0)
