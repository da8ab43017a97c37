"""The stream, kind and producer of an HTTP write, as far as they show before it is decoded.

They decide when the request gets its turn, and with which others it is dropped.
"""

from __future__ import annotations

import re
from typing import Final

from ...storage.batches.batch import NO_PRODUCER
from ..requests.writes.write import Kind
from .origin import FORWARDED
from .request import Request

_STREAM: Final = re.compile(
    rb'stream(?:"\s{0,9}:\s{0,9}"|[\xa1-\xbf]|\xd9.)([\w.@-]{1,255})', re.DOTALL
)
"""The field `stream`, in JSON or msgpack."""
_JSON_PRODUCER: Final = re.compile(rb'"producer"\s*:\s*\{[^}]*?"id"\s*:\s*(\d+)')
_MSGPACK_PRODUCER: Final = re.compile(
    rb"\xa8producer\x83(?=.{0,40}\xa5epoch)(?=.{0,40}\xa8sequence)"
    rb".{0,40}?\xa2id([\0-\x7f]|\xcc.|\xcd..|\xce.{4}|\xcf.{8})",
    re.DOTALL,
)
_EDGE_BYTES: Final = 1024
"""Bytes searched at each end of a body: other fields come before or after the records."""
_PRODUCER_FIELD: Final = slice(60, 68)
"""Position of `producer_id` in a batch."""


def enter_admission(request: Request, kind: Kind, size: int, body: bytes = b"") -> None:
    """Ask for a write's turn. `body` is empty if it is compressed."""
    write = request.write
    if "stream" in request.match_info:
        write.stream = request.match_info["stream"]
    elif found := _STREAM.search(_edges_of(body)):
        name = found[1].decode()
        if request.caller.may("write", stream=name):
            write.stream = name
    request.slot.stream = write.stream
    write.enter(kind, size, order_of(request, body), is_forwarded=FORWARDED in request.headers)


def order_of(request: Request, body: bytes) -> tuple[str | None, int] | None:
    """Return the stream and producer whose order a write has to keep, if it has a producer."""
    producer = producer_of_body(request, body)
    return None if producer is None else (request.match_info.get("stream"), producer)


def producer_of_body(request: Request, body: bytes) -> int | None:
    """Return the producer's id in an append's decompressed body, if it has one."""
    return _producer_of(request, _edges_of(body))


def producer_of_batch(raw: bytes) -> int | None:
    """Return the producer's id in an unchecked batch, if it has one."""
    producer = int.from_bytes(raw[_PRODUCER_FIELD], "little")
    return producer if raw and producer != NO_PRODUCER else None


def _edges_of(body: bytes) -> bytes:
    return body[:_EDGE_BYTES] + body[-_EDGE_BYTES:]


def _producer_of(request: Request, edges: bytes) -> int | None:
    if request.content_type.endswith("batch"):
        return producer_of_batch(edges)
    if request.content_type.endswith("msgpack"):
        found = _MSGPACK_PRODUCER.search(edges)
        return int.from_bytes(found[1][1:] or found[1]) if found else None
    found = _JSON_PRODUCER.search(edges)
    return int(found[1]) if found else None
