"""Every way to write, as requests that are encoded beforehand, and a sender for them."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import socket
from collections.abc import Sequence
from typing import Literal, NamedTuple

from cute_logger.node.kafka.protocol.envelope import parse_response

from . import door, kafka, otlp

ROUTES = ("frames", "json", "plain", "lines", "otlp", "transactions", "kafka")
LEADER_ONLY = ("frames", "kafka")
"""Routes on which a follower sends the client to the leader."""
_TIMEOUT_MS = 60_000
_PRODUCE_VERSION = 7


class Encoded(NamedTuple):
    protocol: Literal["http", "frames", "kafka"]
    data: bytes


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

    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address
        self._socket: socket.socket | None = None
        self._received = b""

    async def ask(self, request: Encoded) -> bool:
        await self.send(request)
        return await self.is_acknowledged(request)

    async def send(self, request: Encoded) -> None:
        """Send a request, after connecting if necessary. Raises OSError."""
        loop = asyncio.get_running_loop()
        if self._socket is None:
            self._socket = socket.socket()
            self._socket.setblocking(False)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.sock_connect(self._socket, self._address)
            if request.protocol == "frames":
                await loop.sock_sendall(self._socket, door.PREAMBLE)
                await self._read_sized("little")
            elif request.protocol == "kafka":
                await loop.sock_sendall(self._socket, kafka.request("ApiVersions", 0))
                await self._read_sized("big")
        await loop.sock_sendall(self._socket, request.data)

    async def is_acknowledged(self, request: Encoded) -> bool:
        """Read the next response; return False for a refusal. Raises OSError."""
        if request.protocol == "frames":
            return (await self._read_sized("little"))[4] == door.RECEIPT
        if request.protocol == "kafka":
            data = await self._read_sized("big")
            response = parse_response(kafka.BY_NAME["Produce"], _PRODUCE_VERSION, data)
            return not kafka.one(response["topics"])["error"]
        while (end := self._received.find(b"\r\n\r\n")) < 0:
            await self._receive()
        head = (await self._read(end + 4)).lower()
        body = await self._read(int(re.search(rb"content-length: (\d+)", head)[1]))
        if b"connection: close" in head:
            self.close()
        status = int(head.split()[1])
        assert status in (200, 429, 503, 504), body
        assert status not in (429, 503) or b"\r\nretry-after: " in head, head
        return status == 200

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket, self._received = None, b""

    async def _read_sized(self, order: Literal["little", "big"]) -> bytes:
        return await self._read(int.from_bytes(await self._read(4), order))

    async def _read(self, size: int) -> bytes:
        while len(self._received) < size:
            await self._receive()
        data, self._received = self._received[:size], self._received[size:]
        return data

    async def _receive(self) -> None:
        if not (data := await asyncio.get_running_loop().sock_recv(self._socket, 4096)):
            raise ConnectionResetError("the node closed the connection")
        self._received += data
