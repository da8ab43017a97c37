"""The stream, kind and producer of an HTTP write, as far as they show before it is decoded.

They decide only when the request gets its turn, so a wrong guess changes no result.
"""

from __future__ import annotations

import re
from typing import Final

from ...storage.batches.batch import NO_PRODUCER
from ..requests.admission.turns import Flow, Kind, Turn
from .origin import FORWARDED
from .request import Request

_STREAM: Final = re.compile(
    rb'stream(?:"\s{0,9}:\s{0,9}"|[\xa1-\xbf]|\xd9.)([\w.@-]{1,255})', re.DOTALL
)
"""The field `stream`, in JSON or msgpack."""
_PRODUCER: Final = re.compile(
    rb'producer(?:"\s*:\s*\{[^}]*?"id"\s*:\s*(\d+)'
    rb"|\x83.{0,32}?\xa2id([\0-\x7f]|\xcc.|\xcd..|\xce.{4}|\xcf.{8}))",
    re.DOTALL,
)
_EDGE_BYTES: Final = 1024
"""Bytes searched at each end of a body: other fields come before or after the records."""
_PRODUCER_FIELD: Final = slice(60, 68)
"""Position of `producer_id` in a batch."""


def enter_admission(request: Request, kind: Kind, size: int, body: bytes = b"") -> Turn:
    """Give a write its turn, which ends with the request. `body` is empty if it is compressed."""
    edges = body[:_EDGE_BYTES] + body[-_EDGE_BYTES:]
    if "stream" in request.names:
        request.stream = request.names["stream"]
    elif found := _STREAM.search(edges):
        name = found[1].decode()
        if request.caller.may("write", stream=name):
            request.stream = name
    request.slot.stream = request.stream
    flow = Flow(request.stream, kind, FORWARDED in request.headers)
    turn = request.turn = request.context.admission.enter(flow, size, request.body_bytes_taken)
    if (producer := _producer_of(edges, kind)) is not None:
        turn.keep_order((request.stream, producer))
    return turn


def _producer_of(edges: bytes, kind: Kind) -> int | None:
    if kind == "packed":
        producer = int.from_bytes(edges[_PRODUCER_FIELD], "little")
        return producer if edges and producer != NO_PRODUCER else None
    if (found := _PRODUCER.search(edges)) is None:
        return None
    return int(found[1]) if found[1] else int.from_bytes(found[2][1:] or found[2])
