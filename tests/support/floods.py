"""Denial-of-service floods against a node, each kind sent from a separate process.

python -m support.floods KIND HOST PORT runs until it is killed.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from cute_logger.common.frames import APPEND, FRAME, PREAMBLE
from cute_logger.node.http.ingest.otlp_messages import protobuf_field
from cute_logger.replication.raft.messages import (
    FRAME_BYTES_MAX,
    FRAME_HEAD,
    PROTOCOL,
    Hello,
    encode_frame,
)
from cute_logger.replication.transport.links import HELLO_BYTES_MAX
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.codec import CODEC_ZSTD, compress

from .door import append, batch
from .processes import http

STREAM: Final = "flooded"
"""The name of a stream that `prepare` fills with 1 MB of records."""
TINY: Final = "tiny"
"""The name of a stream that `prepare` fills with 200,000 one-byte records."""
MIB: Final = 1 << 20
_RECORDS: Final = f"/v1/streams/{STREAM}/records"


@dataclass(frozen=True, slots=True)
class Flood:
    """A number of connections that each send `begin`, and then `more` repeatedly. A closed
    connection is replaced by a new one."""

    connections: int
    begin: bytes = b""
    more: bytes = b""
    pause_s: float = 1.0
    """Delay before each `more`."""
    reads: bool = True
    """Whether the flood reads the responses."""
    speaks_tls: bool = False
    """Whether the flood uses TLS, without a client certificate."""


def _get(path: str, *headers: str) -> bytes:
    lines = "".join(f"{header}\r\n" for header in headers)
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{lines}\r\n".encode()


_EVENTS: Final = "Accept: text/event-stream"


def _post(body: bytes, content_type: str = "application/json", size: int | None = None) -> bytes:
    """Return an append request; with `size`, it declares that length and never completes."""
    head = (
        f"POST {_RECORDS} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {content_type}\r\n"
        f"Content-Length: {len(body) if size is None else size}\r\n\r\n"
    )
    return head.encode() + body


def _append(count: int) -> bytes:
    return _post(json.dumps({"records": [{"value": "v" * 10}] * count}).encode())


def _bomb() -> bytes:
    """Return a batch of a few KB that decompresses to 64 MiB."""
    codec, body = compress(CODEC_ZSTD, bytes(64 * MIB))
    batch = build_batch(body, codec=codec, count=1, base_offset=0, timestamp=0, max_timestamp=0)
    return _post(bytes(batch.data), "application/vnd.cute.batch")


def _gzipped(body: bytes, content_type: str, path: str = _RECORDS) -> bytes:
    request = _post(gzip.compress(body), f"{content_type}\r\nContent-Encoding: gzip")
    return request.replace(_RECORDS.encode(), path.encode(), 1)


def _tiny_elements() -> bytes:
    """Return two gzipped appends of a 600,000-element JSON array, one valid and one truncated."""
    start = b"[" + b"0," * 600_000
    return b"".join(_gzipped(start + end, "application/json") for end in (b"0]", b""))


def _empty_log_records() -> bytes:
    """Return an OTLP request of a few KB with four million log records."""
    body = protobuf_field(1, protobuf_field(2, protobuf_field(2, b"") * 4_000_000))
    return _gzipped(body, "application/x-protobuf", "/v1/logs")


def _frames() -> bytes:
    return append(1, batch(b"v"), stream=STREAM) * 500


_HELLO: Final = Hello(PROTOCOL, "n9", None, None, "", ("127.0.0.1", 9), 0, "n1")
_CHUNKED: Final = _post(b"", size=0).replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")

FLOODS: Final[Mapping[str, Callable[[], Flood]]] = {
    "silence": lambda: Flood(3000),
    "slow headers": lambda: Flood(3000, b"GET / HTTP/1.1\r\nX-Slow: ", b"x"),
    "endless headers": lambda: Flood(50, b"GET / HTTP/1.1\r\n", b"X-Long: y\r\n" * 6000, 0),
    "idle after one request": lambda: Flood(3000, _get("/livez")),
    "slow bodies": lambda: Flood(500, _post(b" " * (MIB // 2), size=8 * MIB), b" "),
    "bodies too long": lambda: Flood(50, _post(b"", size=300 * MIB), b" " * MIB, 0),
    "endless bodies": lambda: Flood(50, _CHUNKED, b"100000\r\n" + b" " * MIB + b"\r\n", 0),
    "wrong requests": lambda: Flood(100, more=_get(_RECORDS + "?from=0") * 20, pause_s=0),
    "small requests": lambda: Flood(100, more=_get("/v1/streams") * 20, pause_s=0),
    "small appends": lambda: Flood(100, more=_append(1) * 20, pause_s=0),
    "appends of 1,000 records": lambda: Flood(100, more=_append(1000) * 20, pause_s=0),
    "slow readers": lambda: Flood(500, _get(_RECORDS) * 32, reads=False),
    "event streams": lambda: Flood(2000, _get(_RECORDS, _EVENTS), reads=False),
    "events of tiny records": lambda: Flood(
        2000, _get(f"/v1/streams/{TINY}/records", _EVENTS), reads=False
    ),
    "long polls": lambda: Flood(2000, _get(_RECORDS + "?offset=-1&wait_ms=60000")),
    "unpacking": lambda: Flood(50, more=_bomb(), pause_s=0),
    "nesting": lambda: Flood(50, more=_post(b'{"records":' + b"[" * MIB), pause_s=0),
    "gzip": lambda: Flood(50, more=_gzipped(bytes(64 * MIB), "text/plain"), pause_s=0),
    "tiny elements": lambda: Flood(50, more=_tiny_elements(), pause_s=0),
    "empty log records": lambda: Flood(50, more=_empty_log_records(), pause_s=0),
    "unfinished frames": lambda: Flood(
        500, PREAMBLE + FRAME.pack(8 * MIB, 1, APPEND) + bytes(MIB // 2), b" "
    ),
    "small frames": lambda: Flood(100, PREAMBLE, _frames(), 0),
    "noise": lambda: Flood(100, b"\x16\x03\x01" + bytes(100)),
}
"""Functions that build each flood on demand, because some floods are large."""

RAFT_FLOODS: Final[Mapping[str, Callable[[], Flood]]] = {
    "silence between nodes": lambda: Flood(3000),
    "slow hellos": lambda: Flood(3000, FRAME_HEAD.pack(HELLO_BYTES_MAX, 0), b"x"),
    "frames too long": lambda: Flood(100, FRAME_HEAD.pack(FRAME_BYTES_MAX, 0), bytes(MIB), 0),
    "hellos of strangers": lambda: Flood(100, b"".join(encode_frame(_HELLO)), pause_s=0.1),
}
"""Floods for the Raft port without TLS."""
RAFT_TLS_FLOODS: Final[Mapping[str, Callable[[], Flood]]] = {
    "handshakes that stop": lambda: Flood(3000, b"\x16\x03\x01\x10\x00\x01", b"x"),
    "noise between nodes": lambda: Flood(100, b"\x16\x03\x01" + bytes(100)),
    "no certificate": lambda: Flood(100, speaks_tls=True),
}
"""Floods for the Raft port with TLS."""


async def prepare(url: str, trust: ssl.SSLContext | bool = True) -> None:
    """Create the streams that floods use, and a legitimate client's stream with enough data to
    fill the node's caches."""
    for stream in (STREAM, TINY, "honest"):
        assert (await http("PUT", f"{url}/v1/streams/{stream}", json={}, ssl=trust))[0] == 201
    large = {"records": [{"value": "v" * 1000}] * 1000}
    tiny = {"records": [{"value": "v"}] * 10_000}
    for stream, records in [("honest", large)] * 64 + [(STREAM, large)] + [(TINY, tiny)] * 20:
        path = f"{url}/v1/streams/{stream}/records"
        assert (await http("POST", path, json=records, ssl=trust))[0] == 200


async def _connect(flood: Flood, host: str, port: int) -> None:
    """Run one connection of the flood, and reconnect whenever it is closed."""
    while True:
        end = socket.socket()
        end.setblocking(False)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)  # nobody else keeps answers
        try:
            await asyncio.get_running_loop().sock_connect(end, (host, port))
            tls = {"ssl": _trusting(), "server_hostname": ""} if flood.speaks_tls else {}
            await _send(flood, *await asyncio.open_connection(sock=end, limit=16 << 10, **tls))
        except* OSError:
            pass
        finally:
            end.close()
        await asyncio.sleep(0.1)


@cache
def _trusting() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def _send(flood: Flood, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send until the node closes the connection, then return or raise OSError."""
    async with asyncio.TaskGroup() as group:
        if flood.reads:
            taking = group.create_task(_take(reader))
            taking.add_done_callback(lambda _: writer.transport.abort())
        writer.write(flood.begin)
        while not writer.is_closing():
            await writer.drain()
            await asyncio.sleep(flood.pause_s)
            writer.write(flood.more)


async def _take(reader: asyncio.StreamReader) -> None:
    while await reader.read(MIB):
        pass


async def _main(kind: str, host: str, port: int) -> None:
    flood = {**FLOODS, **RAFT_FLOODS, **RAFT_TLS_FLOODS}[kind]()
    async with asyncio.TaskGroup() as group:
        for _ in range(flood.connections):
            group.create_task(_connect(flood, host, port))
        await asyncio.sleep(1)
        sys.stdout.write("begun\n")
        sys.stdout.flush()


@contextmanager
def flooded(kind: str, host: str, port: int) -> Iterator[None]:
    """Run a flood of this kind during the block."""
    command = [sys.executable, "-m", "support.floods", kind, host, str(port)]
    process = subprocess.Popen(command, cwd=Path(__file__).parents[1], stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == b"begun\n"
        yield
        assert process.poll() is None, "the flood ended by itself"
    finally:
        process.kill()
        process.communicate()


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
