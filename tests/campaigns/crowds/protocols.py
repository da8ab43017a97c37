"""Requests and responses of HTTP, Kafka and frames, without holding a large body."""

from __future__ import annotations

import re
import struct
from collections.abc import AsyncIterator, Callable

from support import door, kafka

from .connection import Connection
from .records import WrongResult

FOLLOW, PAGE, CREDIT = 5, 6, 7
_RETRYABLE = (421, 429, 503, 504)
_ENDS_BYTES = 1024


class Refused(Exception):
    """The node has refused a call, which the client may repeat."""


def get(path: str, accept: str = "application/json") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n".encode()


def refusal(status: int, detail: object) -> Exception:
    return Refused(status) if status in _RETRYABLE else WrongResult(f"{status}: {detail}")


async def body_of(connection: Connection, request: bytes) -> AsyncIterator[bytes]:
    """Send an HTTP request, and yield the body of its response. Raises Refused, WrongResult."""
    await connection.send(request)
    head = (await connection.read_until(b"\r\n\r\n")).lower()
    length = re.search(rb"content-length: (\d+)", head)
    body = connection.pieces(int(length[1])) if length else _chunks(connection)
    if (status := int(head.split()[1])) != 200:
        raise refusal(status, b"".join([piece async for piece in body]).decode(errors="replace"))
    async for piece in body:
        yield piece


async def _chunks(connection: Connection) -> AsyncIterator[bytes]:
    size = None
    while size != 0:
        size = int(await connection.read_until(b"\r\n"), 16)
        async for piece in connection.pieces(size):
            yield piece
        await connection.read(2)


async def call(
    connection: Connection, request: bytes, feed: Callable[[bytes], None] = lambda _: None
) -> bytes:
    """Pass the body of an HTTP response to `feed`; return its ends, which have a page's fields."""
    first = last = b""
    async for piece in body_of(connection, request):
        feed(piece)
        first += piece[: _ENDS_BYTES - len(first)]
        last = (last + piece[-_ENDS_BYTES:])[-_ENDS_BYTES:]
    return first + last


def fetch_request(topic: str, offset: int, bytes_max: int) -> bytes:
    topics = kafka.of(topic, offset=offset, bytes_max=bytes_max)
    fields = {"replica": -1, "isolation": 0, "wait_ms": 500, "bytes_min": 1}
    return kafka.request("Fetch", 4, **fields, bytes_max=bytes_max, topics=topics)


async def fetch(connection: Connection, topic: str, offset: int, bytes_max: int) -> int:
    """Send Kafka's Fetch, skip its response, and return that response's size."""
    await connection.send(fetch_request(topic, offset, bytes_max))
    size = int.from_bytes(await connection.read(4))
    async for _ in connection.pieces(size):
        pass
    return size


async def next_frame(connection: Connection) -> tuple[int, int]:
    """Return the kind and payload size of the next frame. Raises Refused, WrongResult."""
    size, _, kind = struct.unpack("<IIB", await connection.read(9))
    if kind == door.PROBLEM:
        problem = door.Frame(0, kind, await connection.read(size - 5)).problem()
        raise refusal(problem["status"], problem)
    return kind, size - 5


async def greet_with_frames(connection: Connection) -> None:
    await connection.send(door.PREAMBLE)
    _, size = await next_frame(connection)
    await connection.read(size)
