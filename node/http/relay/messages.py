"""The relay's wire format, which only nodes use. No I/O.

A follower sends the preamble and a `Hello` to the leader's client port. The leader accepts by
repeating the preamble, or closes the connection. Then the follower sends `Requests`, and the leader
`Replies`, in any order. A message is msgpack, after its size as a little-endian u32.

A change of the format needs another preamble; nodes of different builds then forward by HTTP.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from cute_logger.common.frames import PREAMBLE_BEGIN
from cute_logger.common.shared_calls import APPENDS_MAX
from cute_logger.common.units import KiB

from ...requests.queries import Count, Timeout

PREAMBLE: Final = PREAMBLE_BEGIN + b"R\n"
APPEND_BYTES_MAX: Final = 64 * KiB
"""Limit on an append's batch and conditions together."""
FULL_BYTES: Final = 64 * KiB
"""Size at which a message gets no further item."""
ITEMS_MAX: Final = 100
MESSAGE_BYTES_MAX: Final = 256 * KiB
_SIZE_BYTES: Final = 4


class Hello(msgspec.Struct, array_like=True):
    destination: str
    """The node that the follower wants to reach, from `destination_of`."""
    signature: str
    """The destination, signed with the root token."""


def destination_of(cluster_id: str | None, node: str | None) -> str:
    return f"relay to {node} of {cluster_id}"


class RelayedAppend(msgspec.Struct, array_like=True, tag=1, gc=False):
    """One client's append, with what the leader needs of its HTTP request."""

    stream: str
    batch: bytes
    """The records, as in a body of `application/vnd.cute.batch`."""
    if_offset: Count | None
    condition: str | None
    """The other conditions, as the JSON of the parameter `if`."""
    key: str | None
    timeout_ms: Timeout
    creates: bool
    """Whether a missing stream is to be created."""
    token: bytes | None
    request_id: str
    body_bytes: Count
    """Size of the client's body, for the leader's limit and the token's quota."""
    wants_msgpack: bool
    waited_ms: Count = 0
    """Time that the client has waited at the follower."""
    number: int = 0
    """The append's number on its link."""
    calls: Annotated[int, Meta(ge=1, le=APPENDS_MAX)] = 1
    """Number of the client's calls that share the batch."""
    if_route: str | None = None


class Departure(msgspec.Struct, array_like=True, tag=2, gc=False):
    """The notice that an append's client has given up. The append still gets a reply."""

    number: int


Requests: TypeAlias = Annotated[list[RelayedAppend | Departure], Meta(max_length=ITEMS_MAX)]


class Reply(msgspec.Struct, array_like=True, gc=False):
    """The HTTP response to an append."""

    number: int
    status: int | None
    """None if the leader declines: it has written nothing, and wants the request by HTTP."""
    body: bytes = b""
    retry_after: str | None = None


class Replies(msgspec.Struct, array_like=True):
    progress: dict[str, str]
    """The headers `Cute-Node`, `Cute-Leader`, `Cute-Term` and `Cute-Index`."""
    replies: list[Reply]


def encode(message: Hello | Requests | Replies) -> bytes:
    packed = msgspec.msgpack.encode(message)
    return len(packed).to_bytes(_SIZE_BYTES, "little") + packed


def take_message(received: bytearray, size_max: int = MESSAGE_BYTES_MAX) -> bytearray | None:
    """Remove and return the first message; None until it is complete. Raises ValueError."""
    size = int.from_bytes(received[:_SIZE_BYTES], "little")
    if size > size_max:
        raise ValueError(f"expected a message of at most {size_max} bytes, got {size}")
    if len(received) < (end := _SIZE_BYTES + size):
        return None
    message = received[_SIZE_BYTES:end]
    del received[:end]
    return message
