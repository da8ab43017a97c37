"""Every way to write, as requests that are encoded beforehand, and a sender for them."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from cute_logger.node.kafka.protocol.envelope import parse_response

from . import door, kafka, otlp

ROUTES = ("frames", "json", "plain", "lines", "otlp", "transactions", "kafka")
LEADER_ONLY = ("frames", "kafka")
"""Routes on which a follower sends the client to the leader."""
_TIMEOUT_MS = 60_000
_PRODUCE_VERSION = 7
_TOKEN = 9
"""The kind of the frame with a token."""


class Encoded(NamedTuple):
    protocol: Literal["http", "frames", "kafka"]
    data: bytes
    token: str | None = None
    """The token with which a framed or Kafka connection authenticates before this request."""

    def with_token(self, token: str | None) -> Encoded:
        if token is None or self.protocol != "http":
            return self._replace(token=token)
        header = f"\r\nAuthorization: Bearer {token}\r\n".encode()
        return self._replace(data=self.data.replace(b"\r\n", header, 1))


def post(
    path: str, body: bytes, kind: str = otlp.JSON, *, gzipped: bool = False, headers: str = ""
) -> Encoded:
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {kind}\r\n{headers}"
    if gzipped:
        body, head = gzip.compress(body), head + "Content-Encoding: gzip\r\n"
    return Encoded("http", f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)


def encode(route: str, stream: str, texts: Sequence[str]) -> Encoded:
    """Return a request that appends one record for each text. Logs are gzipped, as by shippers."""
    values, path = [each.encode() for each in texts], f"/v1/streams/{stream}/records"
    records = {"records": [{"value": each} for each in texts]}
    if route == "frames":
        frame = door.append(1, door.batch(*values), stream=stream, timeout_ms=_TIMEOUT_MS)
        return Encoded("frames", frame)
    if route == "kafka":
        topics = kafka.of(stream, records=[kafka.batch(*values)])
        fields = {"acks": -1, "timeout_ms": _TIMEOUT_MS, "topics": topics}
        return Encoded("kafka", kafka.request("Produce", _PRODUCE_VERSION, **fields))
    if route == "otlp":
        body = otlp.export(otlp.PROTOBUF, map(otlp.line, texts))
        named = f"Cute-Stream: {stream}\r\n"
        return post("/v1/logs", body, otlp.PROTOBUF, gzipped=True, headers=named)
    if route == "lines":
        path = f"/v1/logs/lines?parse=auto&stream={stream}"
        return post(path, b"\n".join(values), "text/plain", gzipped=True)
    if route == "plain":
        return post(path, b"\n".join(values), "text/plain")
    if route == "transactions":
        path, records = "/v1/tx", {"appends": [{"stream": stream} | records]}
    return post(path, json.dumps(records).encode())


class Sender:
    """One connection, on a bare socket: asyncio's streams would copy each request."""

    def __init__(self, address: tuple[str, int], tls: ssl.SSLContext | None = None) -> None:
        self._address = address
        self._tls = tls
        self._socket: socket.socket | None = None
        self._received = b""

    async def ask(self, request: Encoded) -> bool:
        await self.send(request)
        return await self.is_acknowledged(request)

    async def send(self, request: Encoded) -> None:
        """Send a request, after connecting if necessary. Raises OSError."""
        if self._socket is None:
            await self._connect()
            await self._greet(request)
        await self._write(request.data)

    async def is_acknowledged(self, request: Encoded) -> bool:
        """Read the next response; return False for a refusal. Raises OSError."""
        status = await self.status(request)
        assert request.protocol != "http" or status in (200, 429, 503, 504), status
        return status == 200

    async def status(self, request: Encoded) -> int:
        """Read the next response; return its HTTP status or Kafka's error code. Raises OSError."""
        if request.protocol == "frames":
            data = await self._read_sized("little")
            frame = door.Frame(0, data[4], data[5:])
            return 200 if frame.kind == door.RECEIPT else frame.problem()["status"]
        if request.protocol == "kafka":
            data = await self._read_sized("big")
            response = parse_response(kafka.BY_NAME["Produce"], _PRODUCE_VERSION, data)
            return kafka.one(response["topics"])["error"] or 200
        while (end := self._received.find(b"\r\n\r\n")) < 0:
            await self._receive()
        head = (await self._read(end + 4)).lower()
        await self._read(int(re.search(rb"content-length: (\d+)", head)[1]))
        if b"connection: close" in head:
            self.close()
        status = int(head.split()[1])
        assert status not in (429, 503) or b"\r\nretry-after: " in head, head
        return status

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._received = None, b""

    async def _connect(self) -> None:
        self._socket = socket.socket()
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(self._socket, self._address)
        if self._tls is not None:
            self._socket = self._tls.wrap_socket(
                self._socket, server_hostname=self._address[0], do_handshake_on_connect=False
            )
            await self._when_ready(self._socket.do_handshake)

    async def _greet(self, request: Encoded) -> None:
        """Exchange what precedes the first request of a framed or Kafka connection."""
        token = request.token and request.token.encode()
        if request.protocol == "frames":
            greetings = [door.PREAMBLE, *([door.frame(0, _TOKEN, token)] if token else [])]
        elif request.protocol == "kafka":
            greetings = [kafka.request("ApiVersions", 0)]
            if token:
                greetings.append(kafka.request("SaslHandshake", mechanism="PLAIN"))
                greetings.append(kafka.request("SaslAuthenticate", data=[b"\0\0" + token]))
        else:
            return
        for greeting in greetings:
            await self._write(greeting)
            await self._read_sized("little" if request.protocol == "frames" else "big")

    async def _write(self, data: bytes) -> None:
        if self._tls is None:
            await asyncio.get_running_loop().sock_sendall(self._socket, data)
            return
        rest = memoryview(data)
        while rest:
            rest = rest[await self._when_ready(self._socket.send, rest) :]

    async def _read_sized(self, order: Literal["little", "big"]) -> bytes:
        return await self._read(int.from_bytes(await self._read(4), order))

    async def _read(self, size: int) -> bytes:
        while len(self._received) < size:
            await self._receive()
        data, self._received = self._received[:size], self._received[size:]
        return data

    async def _receive(self) -> None:
        if self._tls is None:
            data = await asyncio.get_running_loop().sock_recv(self._socket, 4096)
        else:
            data = await self._when_ready(self._socket.recv, 4096)
        if not data:
            raise ConnectionResetError("the node closed the connection")
        self._received += data

    async def _when_ready[T](self, operation: Callable[..., T], *arguments: object) -> T:
        """Repeat an operation of the TLS socket until it no longer has to wait for the network."""
        loop, ready, number = asyncio.get_running_loop(), asyncio.Event(), self._socket.fileno()
        while True:
            try:
                return operation(*arguments)
            except ssl.SSLWantReadError:
                loop.add_reader(number, ready.set)
            except ssl.SSLWantWriteError:
                loop.add_writer(number, ready.set)
            try:
                await ready.wait()
            finally:
                ready.clear()
                loop.remove_reader(number)
                loop.remove_writer(number)
