"""Wire format of the framed protocol: appends and subscriptions on the HTTP port. No I/O.

A client starts with eight bytes that cannot start an HTTP request; frames in both directions
follow. Numbers are little-endian.

    preamble  "CUTE" 00 00 01 0a          01: the version
    frame     size        u32             bytes that follow this field
              request_id  u32             chosen by the client; echoed by its response, in any order
              kind        u8
              payload

    kind  from    payload
    1     node    HELLO    msgpack `Hello`, request_id 0: the node's first frame
    2     client  APPEND   head_size u16 │ head: msgpack `AppendHead` │ batch, to the frame's end:
                           as the body of a POST with `application/vnd.cute.batch`
    3     node    RECEIPT  msgpack `ReceiptResponse`
    4     node    PROBLEM  msgpack `ProblemResponse`; request_id 0: it is about the connection,
                           which closes
    5     client  FOLLOW   msgpack `FollowHead`
    6     node    PAGE     head_size u16 │ head: msgpack `PageHead` │ stored batches, as they are in
                           a response to `Accept: application/vnd.cute.batch`
    7     client  CREDIT   u32: additional bytes of pages
    8     client  UNFOLLOW nothing; with request_id 0, the name of the application, as text
    9     client  TOKEN    the token, as text: the first frame, where HELLO has `needs_token`
    10    client  FOLLOW_LOG  msgpack `FollowLogHead`, where HELLO has `pushes_log`

A FOLLOW gets pages until a PROBLEM or an UNFOLLOW with its request_id ends it: one immediately,
then as records are committed, and an empty one every `beat_ms` while there are none. The node sends
while any credit is left, so one page may exceed it. Trimmed records end it with `offset_trimmed`.
CREDIT and UNFOLLOW for a FOLLOW that has ended are ignored.

A FOLLOW_LOG is a FOLLOW of the global order. In place of batches, its PAGE has the body of a
response to `GET /v1/log` with `Accept: application/vnd.cute.log`.

A node that requires a token reveals nothing until it has a valid one: its first HELLO names no
leader and no cluster, and a second HELLO responds to the TOKEN. Any other frame in place of the
TOKEN ends the connection with a PROBLEM.

A node refuses unknown kinds, versions and head fields; a client ignores unknown fields in
responses. Only the leader accepts appends. Other nodes respond with the problem `no_leader`,
including `leader` and `leader_http` if they know them.
"""

from __future__ import annotations

import struct
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, UnsetType

from .shared_calls import APPENDS_MAX
from .units import KiB, MiB

VERSION: Final = 1
PREAMBLE: Final = b"CUTE\x00\x00\x01\n"
PREAMBLE_BEGIN: Final = PREAMBLE[:6]
"""The prefix that the preambles of all versions share."""

HELLO: Final = 1
APPEND: Final = 2
RECEIPT: Final = 3
PROBLEM: Final = 4
FOLLOW: Final = 5
PAGE: Final = 6
CREDIT: Final = 7
UNFOLLOW: Final = 8
TOKEN: Final = 9
FOLLOW_LOG: Final = 10

CREDIT_MAX: Final = 16 * MiB
QUERY_CHARS_MAX: Final = 64 * KiB
RESPONSE_BYTES_MAX: Final = 17 * MiB
"""Largest frame from a node: one stored batch may take 16 MiB."""

FRAME: Final = struct.Struct("<IIB")
"""A frame's header: size, request id, kind."""
SIZE_BYTES: Final = 4
SIZE_MIN: Final = FRAME.size - SIZE_BYTES
HEAD_SIZE: Final = struct.Struct("<H")
CREDIT_BYTES: Final = struct.Struct("<I")

_INT64_MAX: Final = 2**63 - 1
_Count = Annotated[int, Meta(ge=0, le=_INT64_MAX)]


class Hello(msgspec.Struct, frozen=True, omit_defaults=True):
    version: int
    node: str
    leader: str | None
    """Id of the leader, as far as this node knows."""
    frame_bytes_max: int = RESPONSE_BYTES_MAX
    """Limit on a frame's size, without its size field; a larger frame closes the connection."""
    requests_max: int = 0
    """Limit on requests in flight; at the limit the node stops reading."""
    cluster: str | UnsetType | None = UNSET
    """Id of the cluster; None if the node does not know it yet."""
    needs_token: bool = False
    beat_ms: int = 2500
    """Interval of heartbeats (empty pages) on an idle subscription."""
    unfit: str | None = None
    """The reason for clients to prefer another node, as in the HTTP header `Cute-Unfit`."""
    has_partition_names: bool = False
    """True if the node accepts `NAME@0` for a stream's first partition."""
    counts_calls: bool = False
    """True if the node accepts `calls` in the head of an append."""
    pushes_log: bool = False
    """True if the node accepts FOLLOW_LOG."""


class AppendHead(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parts of an append that HTTP carries in its path, query and headers."""

    stream: str
    timeout_ms: Annotated[int, Meta(ge=1, le=60_000)]
    if_offset: _Count | UnsetType = UNSET
    condition: str | UnsetType = msgspec.field(name="if", default=UNSET)
    """Conditions other than the offset, as the JSON of the parameter `if`."""
    idempotency_key: str | UnsetType = UNSET
    calls: Annotated[int, Meta(ge=1, le=APPENDS_MAX)] | UnsetType = UNSET
    """Number of the client's calls that share the batch, for quotas and metrics."""
    if_route: Annotated[str, Meta(min_length=1, max_length=256)] | UnsetType = UNSET
    """The `route_id` that the partition's topic must still have."""


class FollowHead(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    stream: str
    credit: Annotated[int, Meta(ge=1, le=CREDIT_MAX)]
    offset: Annotated[int, Meta(ge=-_INT64_MAX, le=_INT64_MAX)] | UnsetType = UNSET
    """First offset to send; negative counts from the end. Defaults to the oldest retained record.
    """
    after: _Count | UnsetType = UNSET
    """Raft index that the node must have applied before the subscription starts."""
    stream_id: str | None = None
    """Expected stream id; the FOLLOW is refused if the name belongs to another stream."""


class FollowLogHead(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    query: Annotated[str, Meta(max_length=QUERY_CHARS_MAX)]
    """The query string of an ascending `GET /v1/log` that has `after`, and no end."""
    credit: Annotated[int, Meta(ge=1, le=CREDIT_MAX)]


class PageHead(msgspec.Struct, frozen=True, omit_defaults=True):
    """The head of a page of records [offset, next_offset); its first batch may begin earlier.

    A page of the global order has 0 for all offsets.
    """

    offset: int
    next_offset: int
    log_start_offset: int
    high_watermark: int
    lag_ms: int
    node: str
    leader: str | None
    term: int
    index: int
    id: str | None = None
    """The stream's id."""
    partitions: int = 1
    """The stream's number of partitions; the page comes from one of them."""


class ReceiptResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """The payload of a RECEIPT: the receipt, and the equivalents of HTTP's `Cute-…` headers."""

    receipt: dict[str, Any]
    """The receipt's fields, as over HTTP; a node encodes them from its own struct."""
    node: str
    leader: str | None
    term: int
    index: int
    partitions: int = 1


class ProblemResponse(msgspec.Struct, frozen=True):
    problem: dict[str, Any]
    """The problem as in the body of an HTTP response (RFC 9457)."""
    retry_after_s: int | None
    node: str
    leader: str | None
    term: int
    index: int


class Frame(msgspec.Struct, frozen=True, gc=False):
    request_id: int
    kind: int
    payload: bytes


class MalformedFrame(ValueError):
    """The bytes are not a valid frame, so the start of the next frame is unknown too."""


encode: Final = msgspec.msgpack.Encoder().encode


def frame(kind: int, request_id: int, payload: msgspec.Struct) -> bytes:
    packed = encode(payload)
    return FRAME.pack(SIZE_MIN + len(packed), request_id, kind) + packed


def raw_frame(kind: int, request_id: int, payload: bytes) -> bytes:
    return FRAME.pack(SIZE_MIN + len(payload), request_id, kind) + payload
