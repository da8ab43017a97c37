"""The client's side of the framed protocol: appends and subscriptions without HTTP.

`node/frames/codec.py` describes the frames. Pure, no I/O. Unknown fields of responses are ignored.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

PREAMBLE: Final = b"CUTE\x00\x00\x01\n"

HELLO: Final = 1
APPEND: Final = 2
RECEIPT: Final = 3
PROBLEM: Final = 4
FOLLOW: Final = 5
PAGE: Final = 6
CREDIT: Final = 7
UNFOLLOW: Final = 8
TOKEN: Final = 9

RESPONSE_BYTES_MAX: Final = 17 << 20
"""Largest frame from a node: one stored batch may take 16 MiB."""

_FRAME: Final = struct.Struct("<IIB")
_SIZE_BYTES: Final = 4
_SIZE_MIN: Final = _FRAME.size - _SIZE_BYTES
_APPEND: Final = struct.Struct("<IIBH")
_HEAD_SIZE: Final = struct.Struct("<H")
_CREDIT: Final = struct.Struct("<IIBI")


class Hello(msgspec.Struct, frozen=True):
    version: int
    node: str
    leader: str | None
    cluster: str | UnsetType | None = UNSET
    """Id of the node's cluster; None if the node does not know it yet, UNSET from an older node."""
    frame_bytes_max: int = RESPONSE_BYTES_MAX
    """Largest frame that the node accepts, without its size field."""
    needs_token: bool = False
    """True if the node requires a valid TOKEN frame before it sends its full HELLO frame."""
    beat_ms: int = 2500
    """Longest interval between two pages to a subscriber; heartbeats are empty pages."""


class AppendHead(msgspec.Struct, frozen=True, omit_defaults=True):
    stream: str
    timeout_ms: int
    if_offset: int | UnsetType = UNSET
    condition: str | UnsetType = msgspec.field(name="if", default=UNSET)
    """The append's conditions, as JSON."""
    idempotency_key: str | UnsetType = UNSET


class FollowHead(msgspec.Struct, frozen=True, omit_defaults=True):
    stream: str
    credit: int
    offset: int | UnsetType = UNSET
    after: int | UnsetType = UNSET
    stream_id: str | UnsetType = UNSET


class PageHead(msgspec.Struct, frozen=True):
    offset: int
    next_offset: int
    log_start_offset: int
    high_watermark: int
    lag_ms: int
    leader: str | None
    term: int
    index: int
    id: str | None = None
    """Id of the stream; None from an older node."""
    partitions: int = 1
    """Number of the stream's partitions; the page covers only one."""


class ReceiptResponse(msgspec.Struct, frozen=True):
    receipt: dict[str, Any]
    """The receipt, with the fields that it has over HTTP."""
    leader: str | None
    term: int
    partitions: int = 1


class ProblemResponse(msgspec.Struct, frozen=True):
    problem: dict[str, Any]
    """The problem details of RFC 9457."""
    retry_after_s: int | None
    leader: str | None
    term: int


class Frame(msgspec.Struct, frozen=True, gc=False):
    request_id: int
    kind: int
    payload: bytes


class MalformedFrame(ValueError):
    """The bytes are not a valid frame, so the start of the next frame is unknown too."""


_encoder: Final = msgspec.msgpack.Encoder()


def append_size(head: bytes, batch: bytes) -> int:
    """Return the size of an APPEND frame in bytes, excluding its leading size field."""
    return _APPEND.size - _SIZE_BYTES + len(head) + len(batch)


def append_frame(request_id: int, head: bytes, batch: bytes) -> bytes:
    """Return an encoded APPEND frame; `head` is an `AppendHead` encoded by `packed_head`."""
    start = _APPEND.pack(append_size(head, batch), request_id, APPEND, len(head))
    return b"".join((start, head, batch))


def packed_head(head: AppendHead) -> bytes:
    return _encoder.encode(head)


def follow_frame(request_id: int, head: FollowHead) -> bytes:
    packed = _encoder.encode(head)
    return _FRAME.pack(_SIZE_MIN + len(packed), request_id, FOLLOW) + packed


def credit_frame(request_id: int, credit: int) -> bytes:
    return _CREDIT.pack(_CREDIT.size - _SIZE_BYTES, request_id, CREDIT, credit)


def token_frame(token: str) -> bytes:
    payload = token.encode()
    return _FRAME.pack(_SIZE_MIN + len(payload), 0, TOKEN) + payload


def unfollow_frame(request_id: int) -> bytes:
    return _FRAME.pack(_SIZE_MIN, request_id, UNFOLLOW)


def missing_bytes(data: bytes) -> int:
    """Return the minimum number of further bytes needed to complete the first frame in `data`."""
    if len(data) < _SIZE_BYTES:
        return 1
    return _SIZE_BYTES + int.from_bytes(data[:_SIZE_BYTES], "little") - len(data)


hello_in: Final = msgspec.msgpack.Decoder(Hello).decode
problem_in: Final = msgspec.msgpack.Decoder(ProblemResponse).decode
_receipt_in: Final = msgspec.msgpack.Decoder(ReceiptResponse).decode
_page_decoder: Final = msgspec.msgpack.Decoder(PageHead)


def response_in(frame: Frame) -> ReceiptResponse | ProblemResponse:
    """Return the response to an append. Raises MalformedFrame, MsgspecError."""
    if frame.kind == RECEIPT:
        return _receipt_in(frame.payload)
    if frame.kind == PROBLEM:
        return problem_in(frame.payload)
    raise MalformedFrame(f"unexpected frame kind {frame.kind}")


def page_parts(payload: bytes) -> tuple[PageHead, bytes]:
    """Return the head and the batches of a PAGE. Raises MalformedFrame."""
    try:
        start = _HEAD_SIZE.size
        end = start + _HEAD_SIZE.unpack_from(payload)[0]
        return _page_decoder.decode(payload[start:end]), payload[end:]
    except (struct.error, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise MalformedFrame(f"malformed page: {error}") from error


def frames_in(data: bytes) -> tuple[list[Frame], bytes]:
    """Return the whole frames that `data` begins with, and the rest. Raises MalformedFrame."""
    frames, at = [], 0
    while len(data) - at >= _FRAME.size:
        size, request_id, kind = _FRAME.unpack_from(data, at)
        if not _SIZE_MIN <= size <= RESPONSE_BYTES_MAX:
            raise MalformedFrame(f"invalid frame size: {size} bytes")
        end = at + _SIZE_BYTES + size
        if end > len(data):
            break
        frames.append(Frame(request_id, kind, data[at + _FRAME.size : end]))
        at = end
    return frames, data[at:]
