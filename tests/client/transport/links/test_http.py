"""The client's HTTP against third-party servers and proxies, which may close at any time."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from cute_logger.client.transport.links import connecting, http
from cute_logger.client.transport.links.failures import NoResponse, NotSent
from cute_logger.client.transport.links.http import HttpPool, HttpResponse
from cute_logger.client.transport.links.trust import load_ca_context
from support.certificates import certified, files_of

pytestmark = pytest.mark.interpreter

HEAD = b"HTTP/1.1 200 OK\r\ncute-node: n1\r\n"
Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@asynccontextmanager
async def asking(
    serve: Serve, certificates: Path | None = None
) -> AsyncIterator[Callable[..., Awaitable[HttpResponse]]]:
    """Yield a function that sends a request to a server, which runs `serve` on each connection. The
    server uses TLS if `certificates` names a folder."""
    secured, trust = None, None
    if certificates is not None:
        certified(certificates, "n1")
        files = files_of(certificates, "n1")
        secured, trust = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), load_ca_context(files.ca)
        secured.load_cert_chain(files.cert, files.key)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            await serve(reader, writer)

    server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=secured)
    scheme = "http" if secured is None else "https"
    node = f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}/proxied"
    pool = HttpPool(trust)

    async def ask(method: str = "GET", body: bytes | None = None, timeout_s: float = 10):
        return await pool.request(method, node, "/v1", headers={}, body=body, timeout_s=timeout_s)

    yield ask
    await pool.close()
    server.close()


@pytest.mark.parametrize(
    "answer",
    [
        b"content-length: 5\r\n\r\nhello",
        b"transfer-encoding: chunked\r\n\r\n3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n",
        b"connection: close\r\n\r\nhello",
    ],
    ids=["length", "chunked", "until the end"],
)
async def test_every_http_body_framing_is_parsed(answer: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET /proxied/v1 HTTP/1.1\r\n")
        for byte in HEAD + answer:
            writer.write(bytes([byte]))
            await writer.drain()

    async with asking(serve) as ask:
        got = await ask()
    assert (got.status, got.body, got.headers["Cute-Node"]) == (200, b"hello", "n1")


@pytest.mark.parametrize("is_secured", [False, True])
@pytest.mark.parametrize("size", [0, 70_000, 1_000_000, 1_000_001])
async def test_bodies_of_any_size_arrive_whole_on_one_connection(
    size: int, is_secured: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "RESERVED_BYTES_MAX", 1_000_000)
    bodies, connections = [os.urandom(size), os.urandom(size)], []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        for body in bodies:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 103 Early Hints\r\n\r\n")
            writer.write(HEAD + b"content-length: %d\r\n\r\n" % size + body)

    async with asking(serve, tmp_path if is_secured else None) as ask:
        got = [(await ask()).body for _ in bodies]
    assert (got, {type(body) for body in got}, len(connections)) == (bodies, {bytes}, 1)


async def test_large_body_is_not_copied() -> None:
    size = 8 << 20
    response = memoryview(HEAD + b"content-length: %d\r\n\r\n" % size + bytes(size))

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        for start in range(0, len(response), 65_536):
            writer.write(response[start : start + 65_536])
            await writer.drain()

    async with asking(serve) as ask:
        tracemalloc.start()
        try:
            assert len((await ask()).body) == size
            assert tracemalloc.get_traced_memory()[1] < 1.5 * size
        finally:
            tracemalloc.stop()


async def test_truncated_body_is_no_response() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(HEAD + b"content-length: 200000\r\n\r\n" + bytes(199_999))

    async with asking(serve) as ask:
        with pytest.raises(NoResponse, match="incomplete"):
            await ask()


@pytest.mark.parametrize(
    "head", [HEAD + b"connection: keep-alive, Close\r\n", HEAD.replace(b"1.1", b"1.0")]
)
async def test_connection_that_the_server_will_close_is_not_reused(head: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(head + b"content-length: 0\r\n\r\n")
        await reader.read(1)

    async with asking(serve) as ask:
        assert [(await ask("POST")).status for _ in range(2)] == [200, 200]


@pytest.mark.parametrize(("target", "value"), [("/a b", ""), ("/", "a\r\nB: c"), ("/", "é")])
async def test_request_that_http_cannot_carry_is_not_sent(target: str, value: str) -> None:
    with pytest.raises(ValueError, match="printable ASCII"):
        await HttpPool().request(
            "GET", "http://127.0.0.1:9", target, headers={"A": value}, body=None, timeout_s=5
        )


@pytest.mark.parametrize("is_secured", [False, True])
async def test_response_may_arrive_while_the_request_body_is_being_sent(
    is_secured: bool, tmp_path: Path
) -> None:
    refusal = b"HTTP/1.1 413 Too Large\r\nCute-Node: n1\r\nContent-Length: 0\r\n\r\n"
    connections = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(refusal)
        await done.wait()

    done = asyncio.Event()
    async with asking(serve, tmp_path if is_secured else None) as ask:
        body = bytes(32 << 20)
        assert [(await ask("POST", body)).status for _ in range(2)] == [413, 413]
        done.set()
    assert len(connections) == 2


async def test_trailing_bytes_are_not_taken_as_the_next_response() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        answers = [HEAD + b"content-length: 1\r\n\r\n" + body for body in (b"1", b"2")]
        writer.write(b"".join(answers))
        await reader.read()

    async with asking(serve) as ask:
        assert [(await ask()).body for _ in range(2)] == [b"1", b"1"]


async def test_closed_idle_connection_is_retried_only_for_reads() -> None:
    requests = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(HEAD + b"content-length: 0\r\n\r\n")
        requests.append(await reader.readuntil(b"\r\n\r\n"))  # and has no answer

    async with asking(serve) as ask:
        await ask()
        assert (await ask()).status == 200
        with pytest.raises(NoResponse):
            await ask("POST")
    assert [request[:4] for request in requests] == [b"GET ", b"GET ", b"GET ", b"POST"]


async def test_silent_connection_times_out_and_is_closed() -> None:
    ended = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(HEAD + b"content-length: 0\r\n\r\n")
        await reader.read()
        ended.set()

    async with asking(serve) as ask:
        await ask()  # to connect may take longer than the next answer has
        with pytest.raises(NoResponse, match=r"within 0\.1 s"):
            await ask(timeout_s=0.1)
        async with asyncio.timeout(60):
            await ended.wait()


async def test_timer_of_an_earlier_request_does_not_end_a_later_one() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET"):
            writer.write(HEAD + b"content-length: 0\r\n\r\n")
        await reader.read()

    now = asyncio.get_running_loop().time
    async with asking(serve) as ask:
        await ask()
        with suppress(NoResponse):  # on a busy machine
            await ask(timeout_s=0.2)
        began = now()
        with pytest.raises(NoResponse, match=r"within 0\.6 s"):
            await ask("POST", timeout_s=0.6)
        assert now() - began > 0.5


async def test_event_loop_whose_timers_can_only_be_cancelled(monkeypatch) -> None:
    """For a time that has passed, uvloop returns a handle without the method `when`."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(3):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(HEAD + b"content-length: 0\r\n\r\n")

    def call_at(*arguments, **options) -> SimpleNamespace:
        return SimpleNamespace(cancel=original(*arguments, **options).cancel)

    loop = asyncio.get_running_loop()
    original = loop.call_at
    async with asking(serve) as ask:
        await ask(timeout_s=60)
        with monkeypatch.context() as patch:
            patch.setattr(loop, "call_at", call_at)
            await ask(timeout_s=10)
        assert (await ask()).status == 200


async def test_response_header_size_is_limited() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(HEAD + b"x: " + bytes(200_000))
        await reader.read()

    async with asking(serve) as ask:
        with pytest.raises(NoResponse, match="HTTP"):
            await ask()


async def test_refused_connection_counts_as_not_sent() -> None:
    pool = HttpPool()
    with pytest.raises(NotSent):
        await pool.request("GET", "http://[::1]:9", "/", headers={}, body=None, timeout_s=5)
    await pool.close()


async def test_dns_lookup_may_exceed_the_connect_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(HEAD + b"content-length: 0\r\n\r\n")

    async def slow(*args: object, **options: object) -> object:
        await asyncio.sleep(2.1)
        return await find(*args, **options)

    loop = asyncio.get_running_loop()
    find = loop.getaddrinfo
    monkeypatch.setattr(loop, "getaddrinfo", slow)
    monkeypatch.setattr(connecting, "CONNECT_TIMEOUT_S", 2.0)
    async with asking(serve) as ask:
        assert (await ask()).status == 200


async def test_stalled_tls_handshake_counts_as_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hung node behaves like this: its kernel still accepts connections."""
    monkeypatch.setattr(connecting, "CONNECT_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"https://127.0.0.1:{silent.getsockname()[1]}"
        pool = HttpPool()
        async with asyncio.timeout(60):
            with pytest.raises(NotSent):
                await pool.request("GET", url, "/", headers={}, body=None, timeout_s=60)
        await pool.close()
