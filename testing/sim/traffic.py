"""Recognizes the requests that programs send to nodes, over HTTP, frames and the Kafka protocol.

Clients begin each request with a new write to the socket, so no stream has to be reassembled.
"""

from __future__ import annotations

import re
import struct
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from ...client.protocol.frames import split_frames
from ...common import frames

DEFAULT_TTL_MS: Final = 30_000
SESSION_S: Final = 15.0
"""The lease that is assumed for a reader whose requests name none."""
_REQUEST_LINE: Final = re.compile(rb"([A-Z]+) (/[^ ?]*)\S* HTTP/1\.")
_APPEND: Final = re.compile(r"POST /v1/(streams/[^/]+/records|tx|logs|logs/lines)")
_COMMIT: Final = re.compile(r"PUT /v1/groups/.+/offset|POST /v1/tx")
_LEASE: Final = re.compile(r"POST /v1/groups/.+/(lease|jobs)")
_READ: Final = re.compile(r"(GET|QUERY) /v1/(streams/[^/]+/.+|log)|POST /v1/streams/[^/]+/search")
_KAFKA_HEADER: Final = struct.Struct(">iH")


@dataclass(frozen=True, slots=True)
class Request:
    """The properties of a request at which faults aim."""

    target: str
    """The route or the stream, which distinguishes the different requests of one program."""
    appends: bool = False
    commits: bool = False
    reads: bool = False
    lease_s: float | None = None
    """The time after which another program may replace the sender, if that is a consumer."""


_KAFKA_REQUESTS: Final = {
    0: Request("Produce", appends=True),
    1: Request("Fetch", lease_s=SESSION_S),
    8: Request("OffsetCommit", commits=True),
    26: Request("EndTxn", appends=True, commits=True),
}
"""Kafka's requests, by API key."""


class RequestParser:
    """A parser of the writes to one connection."""

    def __init__(self) -> None:
        self._is_framed = False
        self._route: str | None = None
        """The method and path of the latest HTTP request."""

    def parse(self, data: bytes) -> Request | None:
        """Return the request that this write belongs to, or None if no fault aims at it."""
        if data.startswith(frames.PREAMBLE):
            self._is_framed = True
        if self._is_framed:
            return _parse_frames(data.removeprefix(frames.PREAMBLE))
        if line := _REQUEST_LINE.match(data):
            self._route = b" ".join(line.groups()).decode("latin-1")
        if self._route is None:
            return _parse_kafka(data)
        if _LEASE.fullmatch(self._route):  # its body may be a separate write
            return _parse_lease(self._route, data.partition(b"\r\n\r\n")[2] if line else data)
        has_body = not (line and data.endswith(b"\r\n\r\n"))
        return Request(
            self._route,
            appends=bool(line and _APPEND.fullmatch(self._route)),
            commits=bool(has_body and _COMMIT.fullmatch(self._route)),
            reads=bool(line and _READ.fullmatch(self._route)),
        )


class _LeaseBody(msgspec.Struct):
    """The body of a request for a lease or for jobs."""

    ttl_ms: int = DEFAULT_TTL_MS
    done: list[object] = []


def _parse_lease(route: str, encoded: bytes) -> Request | None:
    for decoder in msgspec.json.Decoder(_LeaseBody), msgspec.msgpack.Decoder(_LeaseBody):
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            body = decoder.decode(encoded)
            return Request(route, commits=bool(body.done), lease_s=body.ttl_ms / 1000)
    return None


def _parse_frames(data: bytes) -> Request | None:
    with suppress(frames.MalformedFrame, msgspec.MsgspecError, struct.error, UnicodeDecodeError):
        for frame in split_frames(data)[0]:
            if frame.kind == frames.APPEND:
                (size,) = frames.HEAD_SIZE.unpack_from(frame.payload)
                encoded = frame.payload[frames.HEAD_SIZE.size :][:size]
                head = msgspec.msgpack.decode(encoded, type=frames.AppendHead)
                return Request(f"POST /v1/streams/{head.stream}/records", appends=True)
            if frame.kind == frames.FOLLOW:
                return Request("FOLLOW", lease_s=SESSION_S)
    return None


def _parse_kafka(data: bytes) -> Request | None:
    if len(data) < _KAFKA_HEADER.size:
        return None
    _, api_key = _KAFKA_HEADER.unpack_from(data)
    return _KAFKA_REQUESTS.get(api_key)
