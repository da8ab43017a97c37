"""Records, and their encoding as a batch's body.

A body is one msgpack array with an array of four per record, so that a reader needs no schema:

    [ [key: bin | nil, value: bin | nil, headers: {str: str} | nil, timestamp: int | nil], … ]

The offsets of a batch's records ascend by one from its base offset. If compaction has removed some
(`span` ≠ `count` in the header), each record has a fifth item: its offset minus the base offset.

    [ [key, value, headers, timestamp, delta: int], … ]

Empty headers are nil. A record takes five bytes at least. Decoding is typed: it stops at the first
byte that does not fit, so time and memory are proportional to the body's size, whatever lengths it
claims.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, TypeAlias

import msgspec

from ..errors import CorruptBatch
from ..filesystem import Buffer

_Timestamp: TypeAlias = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
_Delta: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
Row: TypeAlias = tuple[bytes | None, bytes | None, dict[str, str] | None, _Timestamp | None]
"""A record as a body stores it: key, value, headers, timestamp."""
SparseRow: TypeAlias = tuple[
    bytes | None, bytes | None, dict[str, str] | None, _Timestamp | None, _Delta
]

# The first byte of a msgpack array or map says where its length is.
_LENGTH_IN_MARKER = range(0x80, 0xA0)
_LENGTH_IN_2_BYTES = (0xDC, 0xDE)
_LENGTH_IN_4_BYTES = (0xDD, 0xDF)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[Row])
_sparse_decoder = msgspec.msgpack.Decoder(list[SparseRow])
_text_decoder = msgspec.msgpack.Decoder(str)
_raw_decoder = msgspec.msgpack.Decoder(
    list[tuple[msgspec.Raw, msgspec.Raw, msgspec.Raw, msgspec.Raw]]
)


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record as a client appends it.

    It is a msgspec struct because millions are made, and a frozen dataclass takes ten times as long
    to make. For `Log.append_records`, `value` and `key` may also be a str.
    """

    value: bytes | None
    """The payload; None makes a tombstone, which deletes the key in a compacted stream."""
    key: bytes | None = None
    headers: Mapping[str, str] = {}
    timestamp: int | None = None
    """The client's own timestamp, in ms since the epoch."""

    if TYPE_CHECKING:

        def __init__(
            self,
            value: bytes | str | None,
            key: bytes | str | None = None,
            headers: Mapping[str, str] = {},
            timestamp: int | None = None,
        ) -> None: ...


class StoredRecord(msgspec.Struct, frozen=True, gc=False):
    """A record as it is read from the log, with its offset."""

    offset: int
    timestamp: int
    """The record's own timestamp, else its batch's, in ms since the epoch."""
    key: bytes | None
    value: bytes | None
    headers: Mapping[str, str]


def encode_records(records: Sequence[Record]) -> bytes:
    """Return the body of a batch; equal records give equal bytes."""
    return _encoder.encode(
        [(record.key, record.value, record.headers or None, record.timestamp) for record in records]
    )


def encode_rows(rows: Sequence[Row]) -> bytes:
    """Return the body of a batch, for records that are given as rows."""
    return _encoder.encode(
        [(key, value, headers or None, timestamp) for key, value, headers, timestamp in rows]
    )


def encode_sparse_rows(rows: Sequence[SparseRow]) -> bytes:
    """Return the body of a batch with holes between its offsets."""
    return _encoder.encode(
        [
            (key, value, headers or None, timestamp, delta)
            for key, value, headers, timestamp, delta in rows
        ]
    )


def decode_rows(body: Buffer) -> list[Row]:
    """Return (key, value, headers, timestamp) of every record in `body`.

    Raises CorruptBatch for anything that is not exactly such an array.
    """
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error


def decode_text_rows(body: Buffer) -> list[Row]:
    """Do what `decode_rows` does, but also accept keys and values that are msgpack strings.

    The library stored a `str` that way up to 0.9.0. Requests are never decoded by this function.
    """
    try:
        rows = [
            (_text_as_bytes(key), _text_as_bytes(value), headers, timestamp)
            for key, value, headers, timestamp in _raw_decoder.decode(body)
        ]
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error
    return decode_rows(_encoder.encode(rows))


def _text_as_bytes(item: msgspec.Raw) -> msgspec.Raw | bytes:
    try:
        return _text_decoder.decode(item).encode()
    except msgspec.ValidationError:
        return item


def decode_sparse_rows(body: Buffer, span: int) -> list[SparseRow]:
    """Return the rows of a batch with holes, each with its offset relative to the batch.

    Raises CorruptBatch, also if the offsets do not ascend or reach `span`.
    """
    try:
        rows = _sparse_decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error
    previous = -1
    for _key, _value, _headers, _timestamp, delta in rows:
        if not previous < delta < span:
            reason = f"invalid offset delta {delta} after {previous} in a span of {span}"
            raise CorruptBatch(None, 0, reason)
        previous = delta
    return rows


def header_counts(body: Buffer) -> list[int]:
    """Return each record's number of headers, without decoding them. Raises CorruptBatch."""
    try:
        return [packed_length(headers) for _, _, headers, _ in _raw_decoder.decode(body)]
    except (msgspec.MsgspecError, RecursionError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error


def packed_length(item: msgspec.Raw) -> int:
    """Return the number of entries of a msgpack array or map; 0 for any other item."""
    if len(item) <= 1:
        return 0
    view = memoryview(item)
    marker = view[0]
    if marker in _LENGTH_IN_MARKER:
        return marker & 0x0F
    if marker in _LENGTH_IN_2_BYTES:
        return int.from_bytes(view[1:3], "big")
    if marker in _LENGTH_IN_4_BYTES:
        return int.from_bytes(view[1:5], "big")
    return 0


def decode_records(body: Buffer) -> list[Record]:
    """Return the records of a body, or raise CorruptBatch."""
    return [
        Record(value, key, headers or {}, timestamp)
        for key, value, headers, timestamp in decode_rows(body)
    ]


def record_size(record: Record) -> int:
    """Return the bytes of key, value and headers (as UTF-8), the size to which limits apply."""
    return row_size((record.key, record.value, record.headers, None))


def row_size(row: tuple[bytes | None, bytes | None, Mapping[str, str] | None, int | None]) -> int:
    """Return the bytes of a row's key, value and headers (as UTF-8)."""
    key, value, headers, _ = row
    size = len(key or b"") + len(value or b"")
    if headers:
        for name, text in headers.items():
            size += len(name.encode()) + len(text.encode())
    return size
