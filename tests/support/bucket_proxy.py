"""A proxy on loopback that stalls, throttles, cuts or refuses the requests to an S3 server."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
import ssl
import struct
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from threading import Thread
from typing import NamedTuple, TypeAlias
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

from cute_logger.common.tls.handshakes import stop_listening

_REQUEST_LINE = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) /\S* HTTP/1.1\r\n")
_CHUNK_BYTES = 4096


class Stall(Enum):
    """The point at which a connection goes silent."""

    HEADERS = auto()
    """After a request's headers, without `100 Continue`."""
    BODY = auto()
    """After `100 Continue`; the body is not read."""
    RESPONSE = auto()
    """After the server has executed the request."""
    DOWNLOAD = auto()
    """In the response's body."""


class Cut(Enum):
    """The way in which a connection ends before its response does."""

    UNANSWERED = auto()
    """Before the response."""
    CLOSED = auto()
    """After the body's first byte."""
    RESET = auto()
    """The same, with a TCP reset."""
    WITHOUT_LENGTH = auto()
    """The same, in a response whose end only the end of the connection marks."""


class Refusal(NamedTuple):
    status: int
    code: str
    message: str = "No."

    def encode(self, *, has_body: bool) -> bytes:
        body = f"<Error><Code>{self.code}</Code><Message>{self.message}</Message></Error>"
        head = f"HTTP/1.1 {self.status} No\r\nConnection: close\r\nContent-Length: {len(body)}"
        return f"{head}\r\n\r\n{body if has_body else ''}".encode()


Action: TypeAlias = Stall | Cut | Refusal


@dataclass
class Fault:
    pattern: str
    """A regular expression that is searched in a request's first line and headers."""
    action: Action
    times: float
    hits: int = 0


class BucketProxy:
    def __init__(self, upstream: str) -> None:
        self.faults = list[Fault]()
        self.bytes_per_s = inf
        """The link's rate, which all connections and both directions share."""
        self.requests = list[str]()
        """The first line of each request."""
        self.variables = dict[str, str]()
        """Environment variables that point a client to this proxy, and to nothing else."""
        self._upstream_port = urlsplit(upstream).port
        self._link = asyncio.Lock()
        self._tasks = set[asyncio.Task[None]]()

    def inject(self, pattern: str, action: Action, times: float = inf) -> Fault:
        self.faults.append(Fault(pattern, action, times))
        return self.faults[-1]

    @asynccontextmanager
    async def serving(self, tls: ssl.SSLContext | None = None) -> AsyncIterator[BucketProxy]:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(self._relay(reader, writer))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            # It may be cancelled before it has connected to the server.
            task.add_done_callback(lambda _: writer.transport.abort())

        listener = socket.create_server(("127.0.0.1", 0))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
        server = await asyncio.start_server(accept, sock=listener, ssl=tls, limit=_CHUNK_BYTES)
        scheme = "https" if tls else "http"
        self.variables = {
            "AWS_ENDPOINT_URL": f"{scheme}://127.0.0.1:{listener.getsockname()[1]}",
            "AWS_ACCESS_KEY_ID": "k",
            "AWS_SECRET_ACCESS_KEY": "s",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }
        try:
            yield self
        finally:
            await stop_listening(server)
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _action_for(self, head: str) -> Action | None:
        self.requests.append(head.partition("\r\n")[0])
        for fault in self.faults:
            if fault.hits < fault.times and re.search(fault.pattern, head):
                fault.hits += 1
                return fault.action
        return None

    async def _forward(self, data: bytes, writer: asyncio.StreamWriter) -> None:
        async with self._link:
            await asyncio.sleep(len(data) / self.bytes_per_s)
        writer.write(data)
        await writer.drain()

    async def _relay_responses(
        self,
        server: asyncio.StreamReader,
        to_client: asyncio.StreamWriter,
        action: Callable[[], object],
    ) -> None:
        while data := await server.read(_CHUNK_BYTES):
            if isinstance(cut := action(), Cut):
                await _cut_response(cut, data, server, to_client)
                return
            if action() is Stall.DOWNLOAD:
                to_client.write(data[: data.index(b"\r\n\r\n") + 5])
                return
            if action() is Stall.RESPONSE and b"HTTP/1.1 2" in data:
                return
            await self._forward(data, to_client)
        if action() is None:
            to_client.close()

    async def _relay(self, client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        action: Action | None = None

        async def relay_requests() -> None:
            nonlocal action
            while data := await client.read(_CHUNK_BYTES):
                if _REQUEST_LINE.match(data):
                    action = self._action_for(data.decode("latin-1"))
                if isinstance(action, Refusal):
                    to_client.write(action.encode(has_body=not data.startswith(b"HEAD")))
                    return
                if action is Stall.BODY:
                    to_client.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                if action in (Stall.HEADERS, Stall.BODY):
                    await asyncio.Event().wait()
                await self._forward(data, to_server)

        try:
            server, to_server = await asyncio.open_connection("127.0.0.1", self._upstream_port)
        except OSError:
            to_client.close()
            return
        responses = asyncio.create_task(self._relay_responses(server, to_client, lambda: action))
        try:
            with suppress(OSError):
                await relay_requests()
        finally:
            to_server.transport.abort()
            to_client.transport.abort()
            responses.cancel()
            await asyncio.gather(responses, return_exceptions=True)


async def _cut_response(
    cut: Cut, data: bytes, server: asyncio.StreamReader, to_client: asyncio.StreamWriter
) -> None:
    while not data.partition(b"\r\n\r\n")[2] and (more := await server.read(_CHUNK_BYTES)):
        data += more
    data = data[: data.index(b"\r\n\r\n") + 5]
    if cut is Cut.WITHOUT_LENGTH:
        data = re.sub(rb"(?i)content-length: \d+\r\n", b"", data)
    if cut is not Cut.UNANSWERED:
        to_client.write(data)
    if cut is Cut.RESET:
        without_linger = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        to_client.get_extra_info("socket").setsockopt(*without_linger)
    to_client.close()


@contextmanager
def moto_bucket() -> Iterator[str]:
    """Run the S3 server moto with the bucket `bucket`, and yield its URL."""
    from moto.server import create_backend_app
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, create_backend_app("s3"), threaded=True)
    thread = Thread(target=server.serve_forever)
    thread.start()
    try:
        url = f"http://127.0.0.1:{server.port}"
        urlopen(Request(f"{url}/bucket", method="PUT")).close()
        yield url
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
