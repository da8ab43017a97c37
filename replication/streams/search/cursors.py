"""Search cursors: opaque to clients, and valid on every node.

A cursor holds the secondary index's id, so that it is refused after a redefinition; a digest of the
search; and the Raft index of its page, so that the next page is at least as recent. In a search by
query the digest covers the ids of all its indexes. A topic's cursor has the ids of its first
partition.
"""

from __future__ import annotations

import base64
import binascii
import re
from typing import Annotated, Final, TypeAlias

import msgspec

from cute_logger.storage.indexes.tree_entries import Hit
from cute_logger.storage.numbers import Number

from ...errors import BadSearch

CHARS_MAX: Final = 2_048
_VERSION: Final = 1
_TOPIC_VERSION: Final = 2
_TEXT: Final = re.compile(rf"[A-Za-z0-9_-]{{1,{CHARS_MAX}}}", re.ASCII)
_Value: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=511)]


class QueryBounds(msgspec.Struct, frozen=True, array_like=True):
    """The bounds that the first page of a search by query fixes for all pages."""

    start: Number
    """Lowest offset to return."""
    high_watermark: Number
    from_ms: Number
    """Earliest timestamp to return; a relative time like `-10m` must not move between pages."""
    to_ms: Number
    """Exclusive upper bound on timestamps."""


class TopicPosition(msgspec.Struct, frozen=True, array_like=True):
    """The part of a cursor that only a topic's has: with `offset`, a `GlobalPosition`."""

    entry: Number
    number: Number
    stream_id: Number
    until: Number
    """In a search by query, the last Raft index that it covers."""


class Cursor(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    version: int
    stream_id: Number
    index_id: Number
    digest: bytes
    applied_index: Number
    offset: Number
    """The next offset in a search by offset; the last one examined in a search by value."""
    value: _Value | None
    """Encoded value of the last record looked at; None in a search by offset."""
    moment: QueryBounds | None = None
    topic: TopicPosition | None = None

    @property
    def hit(self) -> Hit | None:
        return None if self.value is None else Hit(self.value, self.offset)


def encode_cursor(
    stream_id: int,
    index_id: int,
    digest: bytes,
    applied_index: int,
    position: int | Hit,
    moment: QueryBounds | None = None,
    topic: TopicPosition | None = None,
) -> str:
    offset, value = position, None
    if isinstance(position, Hit):
        offset, value = position.offset, position.value
    assert isinstance(offset, int)
    identity = _version_of(topic), stream_id, index_id, digest
    cursor = Cursor(*identity, applied_index, offset, value, moment, topic)
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(cursor)).rstrip(b"=").decode()


def decode_cursor(text: str) -> Cursor:
    """Decode a cursor. Raises BadSearch for anything that `encode_cursor` did not make."""
    try:
        if not _TEXT.fullmatch(text):
            raise ValueError("invalid characters, or too long")
        packed = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
        cursor = msgspec.msgpack.decode(packed, type=Cursor)
    except msgspec.MsgspecError, ValueError, binascii.Error:
        raise BadSearch("cursor: invalid cursor", field="cursor") from None
    if cursor.version != _version_of(cursor.topic):
        raise BadSearch("cursor: unsupported cursor version", field="cursor")
    return cursor


def _version_of(topic: TopicPosition | None) -> int:
    return _VERSION if topic is None else _TOPIC_VERSION
