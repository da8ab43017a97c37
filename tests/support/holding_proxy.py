"""A proxy for one client of any protocol, which can hold a chosen request or its response.

It listens on the servers' ports at a loopback address of its own, and puts that address into their
responses. So the client cannot bypass it, and the servers need no setting. That needs Linux.
"""

from __future__ import annotations

import asyncio
import re
import time
from asyncio import StreamReader
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass, field
from typing import Final

from cute_logger.common.frames import PREAMBLE
from cute_logger.node.kafka.protocol.envelope import KIND, SIZE
from cute_logger.node.kafka.protocol.messages import MESSAGES

from .tcp_proxy import CHUNK_BYTES, Address, Chunks, TcpProxy

SERVER_HOST: Final = "127.0.0.1"
_REQUEST_LINE: Final = re.compile(rb"[A-Z]+ /[^ ?]*")


@dataclass
class Hold:
    """The order to hold one request or its response, and all that follows on that connection."""

    pattern: str
    """A regular expression for the request's name: `EndTxn`, `POST /v1/tx`, or `frame`."""
    skip: int = 0
    """The number of matching requests that pass first."""
    is_response: bool = False
    after: str | None = None
    """The name of a request that the same connection must have sent before."""
    request: str | None = None
    """The name of the chosen request."""
    reached: asyncio.Event = field(default_factory=asyncio.Event)
    released: asyncio.Event = field(default_factory=asyncio.Event)

    def chooses(self, name: str, earlier: Collection[str]) -> bool:
        is_on_connection = self.after is None or self.after in earlier
        if self.request or not (is_on_connection and re.fullmatch(self.pattern, name)):
            return False
        self.skip -= 1
        self.request = name if self.skip < 0 else None
        return self.skip < 0

    async def wait(self) -> None:
        self.reached.set()
        await self.released.wait()


class HoldingProxy(TcpProxy):
    """Listens at 127.0.0.`number` (2 to 9), and forwards each port to that of 127.0.0.1.

    A held request is delivered even if its client has died meanwhile, as a delayed packet is.
    """

    def __init__(
        self, number: int, ports: Collection[int], members: Callable[[], Collection[int]]
    ) -> None:
        """`ports` are those of all present and future servers; `members` returns the present."""
        assert 2 <= number <= 9, "the address must be as long as the one that it replaces"
        super().__init__(host=f"127.0.0.{number}", port=0)
        self.hold: Hold | None = None
        self.delay_s = 0.0
        """The time that each response takes."""
        self.requests: list[tuple[float, str]] = []
        """The monotonic time and the name of each request so far."""
        self._ports = ports
        self._members = members

    @property
    def address(self) -> str:
        """The address to give to the client. Like a load balancer's, it leads to any member."""
        return f"{self.host}:{self.port}"

    def first_time_of(self, pattern: str) -> float | None:
        """Return the time of the first request whose name matches, if there was one."""
        return next((at for at, name in self.requests if re.fullmatch(pattern, name)), None)

    async def start(self) -> None:
        for port in list(self._ports):
            await self._listen(port)
        await super().start()

    def close_removed_ports(self) -> None:
        """Refuse connections at the ports that were removed from `ports`."""
        for port in self._listeners.keys() - {self.port, *self._ports}:
            self._listeners.pop(port).close()

    def servers_for(self, port: int) -> Collection[Address]:
        ports = self._members() if port == self.port else [port]
        return [(SERVER_HOST, server_port) for server_port in ports]

    def intercept(self, client: StreamReader, server: StreamReader) -> tuple[Chunks, Chunks]:
        connection = _Connection(self, client, server)
        return connection.requests(), connection.responses()


@dataclass
class _Connection:
    proxy: HoldingProxy
    from_client: StreamReader
    from_server: StreamReader
    is_kafka: bool = False
    """Set by the client's first byte, which precedes the server's in all protocols."""
    awaited: tuple[Hold, bytes] | None = None
    """The hold for a response, and Kafka's correlation id; empty for the next response."""
    names: set[str] = field(default_factory=set)
    """The names of the requests so far."""

    async def requests(self) -> Chunks:
        async for name, data in self._read_requests():
            if name is not None:
                await self._note_request(name, data)
            yield data

    async def _read_requests(self) -> AsyncIterator[tuple[str | None, bytes]]:
        """Yield the client's data, with the name of the request that it begins, if any."""
        data = await self.from_client.readexactly(1)
        self.is_kafka = data == b"\0"
        while self.is_kafka:
            data = await _read_kafka_message(self.from_client, data)
            key = KIND.unpack_from(data)[1]
            yield MESSAGES[key].name if key in MESSAGES else f"API {key}", data
            data = b""
        data += await self.from_client.read(CHUNK_BYTES)
        is_framed = data.startswith(PREAMBLE)
        while data:
            line = _REQUEST_LINE.match(data)
            yield "frame" if is_framed else line and line[0].decode(), data
            data = await self.from_client.read(CHUNK_BYTES)

    async def _note_request(self, name: str, data: bytes) -> None:
        self.proxy.requests.append((time.monotonic(), name))
        self.names.add(name)
        if (hold := self.proxy.hold) is None or not hold.chooses(name, self.names):
            return
        if hold.is_response:
            self.awaited = hold, data[8:12] if self.is_kafka else b""
        else:
            await hold.wait()

    async def responses(self) -> Chunks:
        try:
            while data := await self.from_server.read(1):
                if self.is_kafka:
                    data = await _read_kafka_message(self.from_server, data)
                else:
                    data += await self.from_server.read(CHUNK_BYTES)
                if self.awaited and data[SIZE.size :].startswith(self.awaited[1]):
                    await self.awaited[0].wait()
                    self.awaited = None
                await asyncio.sleep(self.proxy.delay_s)
                yield data.replace(SERVER_HOST.encode(), self.proxy.host.encode())
        finally:
            if self.awaited and not self.awaited[0].reached.is_set():
                self.awaited[0].request = None  # it got no response, so choose the next one


async def _read_kafka_message(reader: StreamReader, begun: bytes) -> bytes:
    head = begun + await reader.readexactly(SIZE.size - len(begun))
    return head + await reader.readexactly(SIZE.unpack(head)[0])
