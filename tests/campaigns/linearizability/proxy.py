"""A proxy for one program, which records its writes, delays some, and loses some responses.

Like `support.holding_proxy`, it puts its own loopback address into the responses, so that the
client cannot bypass it. But it stores whole requests, which therefore survive a node's restart.
"""

from __future__ import annotations

import asyncio
import re
from asyncio import StreamReader, StreamWriter
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from http import HTTPStatus
from typing import Final, Literal, Self, TypeAlias

from cute_logger.common import frames

from .faults import LATE_REQUEST, Faults
from .history import OK, REFUSED, UNKNOWN, Attempt, now

Route: TypeAlias = Literal["direct", "follower", "balancer"]
"""The client reaches each node; or one address that leads to a follower; or to any node."""
NODE_HOST: Final = "127.0.0.1"
PROBE_DELAY_S: Final = 0.4
"""Paces the probes of waiting clients, which would otherwise crowd out calls on a busy machine."""
_WRITE: Final = re.compile(rb"(PUT|POST|PATCH|DELETE) /v1/(streams|groups)/")
_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_BAD_REQUEST: Final = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"
_GATEWAY_TIMEOUT: Final = (
    b"HTTP/1.1 504 Gateway Timeout\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
)
_FRAME_KIND_AT: Final = 8


class Proxy:
    """Listens at 127.0.0.`number` (2 to 9). No request is delivered more than once."""

    def __init__(self, number: int, route: Route, faults: Faults) -> None:
        self.urls: list[str] = []
        self.attempts: list[Attempt] = []
        """The list that gets new write requests; the program replaces it for each call."""
        self.writes_in_flight = 0
        self._host = f"127.0.0.{number}"
        self._route = route
        self._faults = faults
        self._ports = faults.cluster.http
        self._listeners: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        ports = self._ports.items() if self._route == "direct" else [(None, 0)]
        for node, port in ports:
            listener = await asyncio.start_server(partial(self._accept, node), self._host, port)
            self._listeners.append(listener)
            self.urls.append(f"http://{self._host}:{listener.sockets[0].getsockname()[1]}")
        return self

    async def __aexit__(self, *_: object) -> None:
        for listener in self._listeners:
            listener.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def read_sent_requests(self) -> None:
        """Record the requests that are still in sockets; that takes some iterations of the loop."""
        for _ in range(20):
            await asyncio.sleep(0.002)

    def _accept(self, node: str | None, reader: StreamReader, client: StreamWriter) -> None:
        task = asyncio.create_task(self._serve(node, reader, client))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _serve(self, node: str | None, reader: StreamReader, client: StreamWriter) -> None:
        with closing(client), suppress(OSError, EOFError):
            begun = await reader.readexactly(len(frames.PREAMBLE))
            if begun != frames.PREAMBLE:
                await self._serve_http(node, begun, reader, client)
            elif node is not None:
                await self._serve_frames(node, reader, client)
            else:
                client.write(_BAD_REQUEST)

    async def _serve_http(
        self, node: str | None, begun: bytes, reader: StreamReader, client: StreamWriter
    ) -> None:
        while not client.is_closing():
            request = begun + await _read_http(reader)
            begun = b""
            deliver = partial(self._deliver_http, node, request)
            if request.startswith(b"GET /v1/cluster "):
                await asyncio.sleep(PROBE_DELAY_S)
            if _WRITE.match(request):
                await self._relay_write(deliver, client, b"" if node else _GATEWAY_TIMEOUT)
            else:
                self._respond(client, await deliver(Attempt()))

    async def _deliver_http(self, node: str | None, request: bytes, attempt: Attempt) -> bytes:
        attempt.node = node or self._faults.choose_node(may_lead=self._route == "balancer")
        reader, writer = await asyncio.open_connection(NODE_HOST, self._ports[attempt.node])
        with closing(writer):
            attempt.outcome = UNKNOWN
            writer.write(request)
            response = await _read_http(reader)
        status = int(response.split(maxsplit=2)[1])
        attempt.outcome = OK if status < HTTPStatus.MULTIPLE_CHOICES else _outcome_of(response)
        return response

    async def _serve_frames(self, node: str, reader: StreamReader, client: StreamWriter) -> None:
        """Relay appends. A late one stays on its connection, as a delayed packet does."""
        from_node, to_node = await asyncio.open_connection(NODE_HOST, self._ports[node])
        in_order = asyncio.Lock()

        async def deliver(request: bytes, attempt: Attempt) -> bytes:
            attempt.node = node
            async with in_order:
                if from_node.at_eof():
                    raise EOFError
                attempt.outcome = UNKNOWN
                to_node.write(request)
                response = await _read_frame(from_node)
            is_receipt = response[_FRAME_KIND_AT] == frames.RECEIPT
            attempt.outcome = OK if is_receipt else _outcome_of(response)
            return response

        async def relay(request: bytes) -> None:
            try:
                await self._relay_write(partial(deliver, request), client, b"")
            except OSError, EOFError:
                client.close()

        with closing(to_node):
            to_node.write(frames.PREAMBLE)
            self._respond(client, await _read_frame(from_node))
            # Keep reading while the node is silent, to record each frame during its own call.
            async with asyncio.TaskGroup() as tasks:
                with suppress(OSError, EOFError):
                    while True:
                        tasks.create_task(relay(await _read_frame(reader)))

    async def _relay_write(
        self, deliver: Callable[[Attempt], Awaitable[bytes]], client: StreamWriter, error: bytes
    ) -> None:
        """Deliver a write. On a fault, the client gets `error`, and loses its connection."""
        attempt = Attempt(self._faults.choose_request_fault())
        self.attempts.append(attempt)
        self.writes_in_flight += 1
        try:
            if attempt.fault == LATE_REQUEST:
                client.write(error)
                client.close()
                await self._faults.delay_request()
            attempt.start = now()
            response = await deliver(attempt)
        finally:
            attempt.end = now()
            self.writes_in_flight -= 1
        if not attempt.fault:
            self._respond(client, response)
        elif not client.is_closing():
            await self._faults.delay_error()
            client.write(error)
            client.close()

    def _respond(self, client: StreamWriter, response: bytes) -> None:
        client.write(response.replace(NODE_HOST.encode(), self._host.encode()))


def _outcome_of(problem: bytes) -> str:
    """Return the outcome that an error's `side_effect` states, in JSON or MessagePack."""
    return REFUSED if re.search(rb"side_effect.{1,4}none", problem) else UNKNOWN


async def _read_http(reader: StreamReader) -> bytes:
    head = await reader.readuntil(b"\r\n\r\n")
    if b"\r\ntransfer-encoding: chunked" in head.lower():
        return head + await reader.readuntil(b"\r\n0\r\n\r\n")
    length = _CONTENT_LENGTH.search(head)
    return head + await reader.readexactly(int(length[1]) if length else 0)


async def _read_frame(reader: StreamReader) -> bytes:
    size = await reader.readexactly(4)
    return size + await reader.readexactly(int.from_bytes(size, "little"))
