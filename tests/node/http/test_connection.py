"""The framing of HTTP requests and responses on one connection, and when it closes."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import weakref
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp.helpers import NO_EXTENSIONS

from cute_logger.node.http import bodies, connection
from cute_logger.node.http.request import Request
from cute_logger.replication.model.types import Append
from cute_logger.replication.runtime import gc_tuning

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

LIVE = b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n"
RECORDS = "/v1/streams/orders/records"
DEADLINE_S = 60


class End:
    """A client's end of a connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.write, self.close = reader, writer.write, writer.close

    async def head(self) -> tuple[str, dict[str, str]]:
        async with asyncio.timeout(DEADLINE_S):
            line, *rest = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        return line, dict(each.split(": ", 1) if ": " in each else (each, "") for each in rest)

    async def json(self) -> Any:
        _, headers = await self.head()
        return json.loads(await self.reader.readexactly(int(headers["Content-Length"])))

    async def rest(self) -> bytes:
        """Return what arrives until the node closes the connection."""
        async with asyncio.timeout(DEADLINE_S):
            return await self.reader.read()


@pytest.fixture
async def end(node: Any) -> AsyncIterator[End]:
    await node.create("orders")
    made = End(*await asyncio.open_connection(*node.config.http))
    yield made
    made.close()


def post(value: str, path: str = RECORDS) -> bytes:
    body = json.dumps({"records": [{"value": value}]})
    return f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


async def test_pipelined_appends_of_all_sizes_are_served_in_order(node: Any, end: End) -> None:
    sizes = [*[1] * 70, 40_000, 1, 200_000, 32_768, 33_000, *[1] * 5]
    end.write(b"".join(post("x" * size) for size in sizes))
    assert [(await end.json())["first_offset"] for _ in sizes] == list(range(len(sizes)))
    assert [len(each["value"]) for each in (await node.read("orders"))["records"]] == sizes
    assert node.context.bodies.taken == 0


async def test_responses_without_a_body_leave_the_connection_usable(end: End) -> None:
    end.write(
        b"HEAD /livez HTTP/1.1\r\nHost: x\r\n\r\n"
        b"DELETE /v1/streams/orders HTTP/1.1\r\nHost: x\r\n\r\n" + LIVE
    )
    assert int((await end.head())[1]["Content-Length"]) > 0
    line, headers = await end.head()
    assert line == "HTTP/1.1 204 No Content"
    assert "Content-Length" not in headers
    assert (await end.json())["status"] == "alive"


async def test_late_body_of_a_refused_request_is_skipped(end: End) -> None:
    request = post("x" * 100, "/nowhere")
    end.write(request[:-50])
    assert (await end.json())["code"] == "not_found"
    end.write(request[-50:] + LIVE)
    assert (await end.json())["status"] == "alive"


@pytest.mark.parametrize(
    "request_",
    [
        b"GET /livez HTTP/1.0\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
    ],
)
async def test_last_response_announces_the_close(end: End, request_: bytes) -> None:
    end.write(request_)
    assert (await end.head())[1]["Connection"] == "close"
    assert json.loads(await end.rest())["status"] == "alive"


@pytest.mark.parametrize(
    "request_",
    [
        b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
        b"GET http://x/livez HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n",
    ],
)
async def test_rare_forms_of_requests_keep_the_connection(end: End, request_: bytes) -> None:
    for _ in range(2):
        end.write(request_)
        assert (await end.json())["status"] == "alive"


async def test_declined_upgrade_with_a_late_body_announces_the_close(node: Any, end: End) -> None:
    request = post("x").replace(b"\r\n", b"\r\nConnection: upgrade\r\nUpgrade: websocket\r\n", 1)
    end.write(request[:-5])
    await node.until(lambda: node.context.in_flight)
    end.write(request[-5:])
    assert (await end.head())[1].get("Connection") == "close"
    assert json.loads(await end.rest())["first_offset"] == 0


async def test_large_page_keeps_the_connection_of_an_http_1_0_client(node: Any, end: End) -> None:
    await node.append("orders", "x" * 300_000)
    end.write(
        f"GET {RECORDS}?offset=0 HTTP/1.0\r\nConnection: keep-alive\r\n"
        f"Accept: {bodies.BATCHES}\r\n\r\n".encode()
    )
    _, headers = await end.head()
    assert headers.get("Connection") == "keep-alive"
    assert len(await end.reader.readexactly(int(headers["Content-Length"]))) > 300_000
    end.write(LIVE)
    assert (await end.json())["status"] == "alive"


@pytest.mark.parametrize(
    ("query", "header", "code"),
    [
        (b"", b"Cute-Cluster: \xff", "session_lost"),
        (b"", b"Origin: http://caf\xe9", "forbidden"),
        (b"?%ff=1&%ff=2", b"A: b", "invalid_request"),
        (b"?%ff=1", b"A: b", "invalid_request"),
        pytest.param(
            *(b"?offset=9", b"Content-Length: " + b"0" * 5000, "beyond_high_watermark"),
            marks=pytest.mark.skipif(NO_EXTENSIONS, reason="the Python parser fails on it"),
        ),
    ],
    ids=["cluster", "origin", "duplicate parameter", "unknown parameter", "padded length"],
)
async def test_odd_bytes_in_a_head_get_a_response(
    end: End, query: bytes, header: bytes, code: str
) -> None:
    end.write(b"GET %s%s HTTP/1.1\r\nHost: x\r\n%s\r\n\r\n" % (RECORDS.encode(), query, header))
    assert (await end.json())["code"] == code


async def test_malformed_request_is_refused_after_the_one_in_flight(node: Any, end: End) -> None:
    end.write(f"GET {RECORDS}?offset=0&wait_ms=60000 HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    await node.until(lambda: node.context.polls)
    end.write(b"\x16\x03 nonsense\r\n\r\n")
    await node.append("orders", "a")
    assert len((await end.json())["records"]) == 1
    assert (await end.json())["code"] == "invalid_request"
    assert await end.rest() == b""


async def test_late_broken_chunk_is_refused_at_once(node: Any, end: End) -> None:
    end.write(f"POST {RECORDS} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n".encode())
    await node.until(lambda: node.context.in_flight)
    end.write(b"zz\r\n")
    assert "invalid transfer encoding" in (await end.json())["detail"]
    assert await end.rest() == b""


async def test_only_an_idle_connection_times_out(
    node: Any, end: End, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "KEEPALIVE_TIMEOUT_S", 0.05)
    end.write(f"GET {RECORDS}?offset=0&wait_ms=200 HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    assert (await end.json())["records"] == []
    assert await end.rest() == b""


async def test_failure_in_a_streamed_response_closes_the_connection(
    node: Any, end: End, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        yield b"a"
        raise OSError("the disk failed")

    async def checkpoint(**_: object) -> AsyncIterator[bytes]:
        return pieces()

    monkeypatch.setattr(node.replica.backups, "checkpoint", checkpoint)
    end.write(b"GET /v1/backup/checkpoint HTTP/1.1\r\nHost: x\r\n\r\n")
    await end.head()
    assert await end.rest() == b"1\r\na\r\n"  # neither a last chunk nor a second response


async def test_appends_that_arrive_together_have_their_own_outcomes(node: Any, end: End) -> None:
    await node.create("small", **{"max.message.bytes": 1000})
    paths = [RECORDS, "/v1/streams/missing/records", f"{RECORDS}?timeout_ms=50000", RECORDS]
    for others in ([], ["/v1/streams/small/records"]):  # a refusal splits the vector
        ends = [End(*await asyncio.open_connection(*node.config.http)) for _ in paths + others]
        for number, (each, path) in enumerate(zip(ends, paths + others, strict=True)):
            each.write(post(str(number) * (1001 if path in others else 1), path))
        outcomes = [await each.json() for each in ends]
        values = [each["value"] for each in (await node.read("orders"))["records"]]
        assert [each.get("code") or values[each["first_offset"]] for each in outcomes] == [
            *("0", "unknown_stream", "2", "3"),
            *("record_too_large" for _ in others),
        ]
        for each in ends:
            each.close()


async def test_receipts_of_one_vector_have_their_own_headers(node: Any, end: End) -> None:
    cases = [
        (RECORDS, "Connection: close", {"Connection": "close"}),
        (RECORDS, "X: y", {}),
        (RECORDS, "Accept: application/msgpack", {"Content-Type": "application/msgpack"}),
        (RECORDS, "X: y", {}),
    ]
    ends = [End(*await asyncio.open_connection(*node.config.http)) for _ in cases]
    for each in ends:
        each.write(LIVE)
        await each.json()
    for number, (each, (path, line, _)) in enumerate(zip(ends, cases, strict=True)):
        own = f"{line}\r\nCute-Request-Id: r{number}\r\nHost:"
        each.write(post("x", path).replace(b"Host:", own.encode()))
    indexes = set()
    for number, (each, (_, _, special)) in enumerate(zip(ends, cases, strict=True)):
        _, headers = await each.head()
        usual = {"Connection": None, "Content-Type": "application/json"}
        assert {name: headers.get(name) for name in usual} == usual | special
        assert headers["Cute-Request-Id"] == f"r{number}"
        indexes.add(int(headers["Cute-Index"]))
        each.close()
    assert indexes == {node.replica.status.applied_index}


async def test_receipts_of_one_vector_have_their_own_version_and_length(
    node: Any, end: End
) -> None:
    """Offset 10 makes a receipt longer than the one before."""
    versions = [b"HTTP/1.1", b"HTTP/1.0", *[b"HTTP/1.1"] * 10]
    ends = [End(*await asyncio.open_connection(*node.config.http)) for _ in versions]
    for each in ends:
        each.write(LIVE)
        await each.json()
    for each, version in zip(ends, versions, strict=True):
        each.write(post("x").replace(b"HTTP/1.1", version + b"\r\nConnection: keep-alive"))
    offsets = []
    for each, version in zip(ends, versions, strict=True):
        line, headers = await each.head()
        assert line == f"{version.decode()} 200 OK"
        async with asyncio.timeout(DEADLINE_S):
            body = await each.reader.readexactly(int(headers["Content-Length"]))
        offsets.append(json.loads(body)["first_offset"])
        each.close()
    assert sorted(offsets) == list(range(len(versions)))


async def test_requests_leave_nothing_to_the_garbage_collector(node: Any, end: End) -> None:
    """The garbage collector runs rarely, and bodies may be large."""
    await node.create("small", **{"max.message.bytes": 1000})
    paths = [RECORDS, f"{RECORDS}?a=1", *(f"/v1/streams/{name}/records" for name in ("a", "small"))]

    def alive() -> int:
        return sum(type(each) in (Request, Append) for each in gc.get_objects())

    gc.collect()
    before = alive()
    gc.disable()
    try:
        for path in paths:
            end.write(post("x" * 2000, path))
            await end.json()
        node.replica.writes.close()  # appends are now refused before they are queued
        end.write(post("x"))
        assert (await end.json())["status"] == 503
        await asyncio.sleep(0)
        assert alive() <= before
    finally:
        gc.enable()


@pytest.mark.parametrize("is_own_process", [True, False])
async def test_collector_threshold_follows_the_connections_only_in_a_nodes_own_process(
    node: Any, end: End, monkeypatch: pytest.MonkeyPatch, is_own_process: bool
) -> None:
    end.write(LIVE)
    await end.json()
    thresholds, count = list[int](), node.context.connections.count
    monkeypatch.setattr(gc, "set_threshold", thresholds.append)
    if is_own_process:
        monkeypatch.setattr(gc, "callbacks", [])
        monkeypatch.setattr(gc_tuning, "_threshold", None)  # undone after the test
        gc_tuning.tune_collector()
    end.close()
    await node.until(lambda: node.context.connections.count < count)
    expected = gc.get_threshold()[0] + gc_tuning.REQUEST_OBJECTS * (count - 1)
    assert thresholds[:1] == ([expected] if is_own_process else [])


LONG = f"POST {RECORDS} HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n".encode()


@pytest.mark.parametrize("is_patient", [False, True])
@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(LONG % 2**30 + bytes(100_000), id="refused body"),
        pytest.param(LONG % 200_000 + bytes(100_000), id="incomplete body"),
        pytest.param(LIVE + b"GET /", id="incomplete head"),
        pytest.param(b"GET /\x00 nonsense", id="malformed"),
        pytest.param(f"GET {RECORDS}?wait_ms=200 HTTP/1.0\r\n\r\n".encode(), id="long poll"),
    ],
)
async def test_closed_connection_leaves_nothing_to_the_garbage_collector(
    node: Any, end: End, monkeypatch: pytest.MonkeyPatch, sent: bytes, is_patient: bool
) -> None:
    monkeypatch.setattr(connection, "KEEPALIVE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(connection, "LINGER_S", 0.05)
    monkeypatch.setattr(bodies, "BODY_TIMEOUT_S", 0.05)
    await node.http.close()
    connections = node.server._http._connections
    await node.until(lambda: not connections)
    gc.disable()
    try:
        end.write(sent)
        async with asyncio.timeout(DEADLINE_S):
            while not connections:
                await asyncio.sleep(0)
        watched = weakref.ref(next(iter(connections)))
        await asyncio.sleep(0.01)
        if is_patient:
            with contextlib.suppress(ConnectionError):
                await end.rest()
        end.close()
        await node.until(lambda: not connections and not node.context.connections.count)
        await asyncio.sleep(0.01)
        assert watched() is None
    finally:
        gc.enable()
