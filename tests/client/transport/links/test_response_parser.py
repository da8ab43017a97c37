"""The responses that the client accepts and refuses, compared with h11, the parser of 0.8.0."""

from __future__ import annotations

import gc
import random
import sys
import weakref
from contextlib import suppress

import h11
import pytest

from cute_logger.client.transport.links.response_parser import InvalidResponse, ResponseParser
from support.extent import extent

OK = b"HTTP/1.1 200 OK\r\nCute-Node: n1\r\n"
SIZED = b"Content-Length: 5\r\n\r\nhello"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
CHUNKS = b"3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n"
HEAD_BYTES_MAX = 1000

ACCEPTED = {
    "no reason": OK.replace(b" OK", b"") + SIZED,
    "empty reason": OK.replace(b"OK", b"") + SIZED,
    "unknown status": OK.replace(b"200 OK", b"599 \xe9chec") + SIZED,
    "bare line feeds": (OK + SIZED).replace(b"\r", b""),
    "bare line feeds before chunks": (OK + CHUNKED).replace(b"\r", b"") + CHUNKS,
    "bare line feed after an empty value": (OK + b"Cute-Leader: \n" + SIZED).replace(b"\r", b""),
    "folded header": OK + b"Via: a,\r\n b\r\n" + SIZED,
    "empty values": OK + b"Cute-Leader: \r\nVia:\r\n" + SIZED,
    "empty last value": OK + b"Content-Length: 5\r\nCute-Leader: \r\n\r\nhello",
    "padded values": OK + b"cute-term:\t7 \t\r\nContent-Length:  5\t \r\n\r\nhello",
    "odd bytes in a cookie": OK + b"Set-Cookie: a=\x01\xff\x7f\r\n" + SIZED,
    "repeated length": OK + b"content-length: 5\r\n" + SIZED,
    "list of lengths": OK + b"Content-Length: 5, 5\r\n\r\nhello",
    "length before chunked": OK + b"Content-Length: 2\r\n" + CHUNKED + CHUNKS,
    "length after chunked": OK + CHUNKED[:-2] + b"Content-Length: 2\r\n\r\n" + CHUNKS,
    "capitalized chunked": OK + CHUNKED.replace(b"chunked", b"Chunked ") + CHUNKS,
    "tab after chunked": OK + CHUNKED.replace(b"chunked", b"chunked\t") + CHUNKS,
    "chunk extension": OK + CHUNKED + b'5;a=b;c="d e"\r\nhello\r\n0\r\n\r\n',
    "spaces in chunk extensions": OK + CHUNKED + b'5; a = "b c" ;\td\r\nhello\r\n0; e\r\n\r\n',
    "malformed chunk extensions": OK + CHUNKED + b'3;\r\nhel\r\n2;a=/"\xff\r\nlo\r\n0\r\n\r\n',
    "chunk header as data": OK + CHUNKED + b"C; a\r\n1; b\r\n1; c\r\n\r\n0\r\nA: b; c\r\n\r\n",
    "tab after a chunk size": OK + CHUNKED + b"5\t\r\nhello\r\n0\r\n\r\n",
    "padded chunk size": OK + CHUNKED + b"0005  \r\nhello\r\n0\r\n\r\n",
    "trailer": OK + CHUNKED + CHUNKS[:-2] + b"Cute-Node: other\r\n\r\n",
    "offer to upgrade": OK + b"Upgrade: h2,h2c\r\nConnection: Upgrade\r\n" + CHUNKED + CHUNKS,
    "interim responses": b"HTTP/1.1 100 Go\r\n\r\nHTTP/1.1 103\r\nLink: a\r\n\r\n" + OK + SIZED,
    "no content with a length": OK.replace(b"200", b"204") + b"Content-Length: 5\r\n\r\n",
    "not modified in chunks": OK.replace(b"200", b"304") + CHUNKED,
    "until the end": OK.replace(b"1.1", b"1.0") + b"\r\nhello",
}
REFUSED = {
    "another protocol": b"SSH-2.0-OpenSSH\r\n",
    "TLS alert": b"\x15\x03\x03\x00\x02\x02\x16",
    "switch of protocols": b"HTTP/1.1 101 Go\r\nUpgrade: h2c\r\nConnection: upgrade\r\n\r\n",
    "conflicting lengths": OK + b"Content-Length: 4\r\n" + SIZED,
    "negative length": OK + b"Content-Length: -5\r\n\r\nhello",
    "empty length": OK + b"Content-Length:\r\n\r\nhello",
    "header without a colon": OK + b"Via\r\n" + SIZED,
    "unknown encoding": OK + CHUNKED.replace(b"chunked", b"gzip, chunked") + CHUNKS,
    "invalid chunk size": OK + CHUNKED + b"x\r\n",
    "truncated chunks": OK + CHUNKED + CHUNKS[:-5],
    "truncated body": OK + SIZED[:-1],
}


def feed(parser: ResponseParser, data: bytes, step: int) -> None:
    while data and not parser.is_complete:
        buffer = parser.missing or memoryview(bytearray(step))
        size = min(step, len(buffer), len(data))
        buffer[:size] = data[:size]
        parser.feed(buffer, size)
        data = data[size:]


def parse(data: bytes, step: int, reserved_bytes_max: int = 100) -> ResponseParser:
    """Parse `data` in pieces of `step` bytes, after which the connection closes."""
    parser = ResponseParser(HEAD_BYTES_MAX, reserved_bytes_max)
    feed(parser, data, step)
    if not parser.is_complete:
        parser.feed_eof()
    return parser


def parse_with_h11(data: bytes) -> tuple[int, dict[str, str], bytes]:
    connection = h11.Connection(h11.CLIENT)
    connection.send(h11.Request(method="GET", target="/", headers=[("Host", "node")]))
    connection.receive_data(data)
    connection.receive_data(b"")
    events = []
    while not isinstance(event := connection.next_event(), h11.EndOfMessage):
        events.append(event)
    [head] = [event for event in events if isinstance(event, h11.Response)]
    headers = {name.title().decode(): value.decode("latin-1") for name, value in head.headers}
    body = b"".join(event.data for event in events if isinstance(event, h11.Data))
    return head.status_code, headers, body


@pytest.mark.parametrize("case", ACCEPTED)
def test_accepts_what_h11_accepts(case: str) -> None:
    data = ACCEPTED[case]
    expected = parse_with_h11(data)
    for step in range(1, len(data) + 1):
        for reserved_bytes_max in (1, 100):
            parser = parse(data, step, reserved_bytes_max)
            headers = {
                name: value.replace("Chunk", "chunk") for name, value in parser.headers.items()
            }
            assert (parser.status, headers, parser.body.getvalue()) == expected
            assert parser.is_persistent == (case != "until the end")


@pytest.mark.parametrize("case", REFUSED)
def test_refuses_what_h11_refuses(case: str) -> None:
    with pytest.raises(h11.RemoteProtocolError):
        parse_with_h11(REFUSED[case])
    for step in (1, 7, 1000):
        with pytest.raises(InvalidResponse):
            parse(REFUSED[case], step)


@pytest.mark.parametrize(
    ("start", "filler"),
    [
        (b"HTTP/1.1 200 ", b"a"),
        (OK + b"Via: ", b"a"),
        (OK, b"Via: a\r\n"),
        (OK + CHUNKED + b"5;", b"a"),
        (OK + CHUNKED + CHUNKS[:-2], b"Via: a\r\n"),
    ],
    ids=["reason", "one header", "many headers", "chunk extension", "trailer"],
)
def test_everything_but_the_body_is_limited(start: bytes, filler: bytes) -> None:
    with pytest.raises(InvalidResponse, match=f"exceeds {HEAD_BYTES_MAX} bytes"):
        parse(start + filler * 2 * HEAD_BYTES_MAX, 100)


def test_damaged_response_is_refused_or_parsed_as_by_h11() -> None:
    rng = random.Random(1)
    for _ in range(extent(2_000, 40_000)):
        data = bytearray(rng.choice([*ACCEPTED.values()]))
        position = rng.randrange(len(OK), len(data))
        data[position : position + rng.randrange(2)] = [rng.choice(b"\r\n\0\t :,;5\xff")]
        with suppress(InvalidResponse, h11.RemoteProtocolError):
            parser = parse(bytes(data), rng.choice([7, 1000]))
            status, _, body = parse_with_h11(bytes(data))
            assert (parser.status, parser.body.getvalue()) == (status, body), data


@pytest.mark.parametrize("excess", [b"junk", b"HT", OK + SIZED])
@pytest.mark.parametrize("framing", [SIZED, CHUNKED + CHUNKS])
def test_bytes_after_a_response_end_the_connection(framing: bytes, excess: bytes) -> None:
    parser = parse(OK + framing + excess, 1000)
    assert (parser.body.getvalue(), parser.is_persistent) == (b"hello", False)


@pytest.mark.parametrize("rest", [CHUNKS, CHUNKS[:8], CHUNKS[:8] + b"x"])
def test_body_is_freed_without_the_garbage_collector(rest: bytes) -> None:
    gc.disable()
    try:
        parser = ResponseParser(HEAD_BYTES_MAX, 100)
        with suppress(InvalidResponse):
            feed(parser, OK + CHUNKED + rest, 1)
        body = weakref.ref(parser.body)
        del parser
        assert body() is None
    finally:
        gc.enable()


def test_abandoned_body_is_collected_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    """An error's traceback can keep the parser of an incomplete response in a cycle."""
    complaints = []
    monkeypatch.setattr(sys, "unraisablehook", complaints.append)
    parser, data = ResponseParser(HEAD_BYTES_MAX, 1000), OK + SIZED[:-2]
    parser.feed(memoryview(data), len(data))
    assert parser.missing is not None
    parser.cycle = parser
    del parser
    gc.collect()
    assert complaints == []
