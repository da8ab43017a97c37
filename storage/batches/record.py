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
from typing import Annotated, TypeAlias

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

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[Row])
_sparse_decoder = msgspec.msgpack.Decoder(list[SparseRow])
_raw_decoder = msgspec.msgpack.Decoder(
    list[tuple[msgspec.Raw, msgspec.Raw, msgspec.Raw, msgspec.Raw]]
)


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record as a client appends it.

    Like `StoredRecord` a msgspec struct: millions are made, and a frozen dataclass takes ten times
    as long to make.
    """

    value: bytes | None
    """The payload; None makes a tombstone, which deletes the key in a compacted stream."""
    key: bytes | None = None
    headers: Mapping[str, str] = {}
    timestamp: int | None = None
    """The client's own timestamp, in ms since the epoch."""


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
    """Return the body that `encode_records` makes of these records."""
    return _encoder.encode(
        [(key, value, headers or None, timestamp) for key, value, headers, timestamp in rows]
    )


def encode_sparse_rows(rows: Sequence[SparseRow]) -> bytes:
    """Return the body of a batch with holes between its offsets."""
    return _encoder.encode([(row[0], row[1], row[2] or None, row[3], row[4]) for row in rows])


def decode_rows(body: Buffer) -> list[Row]:
    """Return (key, value, headers, timestamp) of every record in `body`.

    Raises CorruptBatch for anything that is not exactly such an array.
    """
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error


def decode_sparse_rows(body: Buffer, span: int) -> list[SparseRow]:
    """Return the rows of a batch with holes, each with its offset relative to the batch.

    Raises CorruptBatch, also if the offsets do not ascend or reach `span`.
    """
    try:
        rows = _sparse_decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error
    before = -1
    for row in rows:
        if not before < row[4] < span:
            reason = f"invalid offset delta {row[4]} after {before} in a span of {span}"
            raise CorruptBatch(None, 0, reason)
        before = row[4]
    return rows


def header_counts(body: Buffer) -> list[int]:
    """Return each record's number of headers, without decoding them. Raises CorruptBatch."""
    try:
        return [packed_length(row[2]) for row in _raw_decoder.decode(body)]
    except (msgspec.MsgspecError, RecursionError) as error:
        raise CorruptBatch(None, 0, f"invalid records: {error}") from error


def packed_length(item: msgspec.Raw) -> int:
    """Return the number of entries of a msgpack array or map; 0 for any other item."""
    if len(item) <= 1:
        return 0
    view = memoryview(item)
    if 0xDC <= view[0] <= 0xDF:
        return int.from_bytes(view[1 : 5 if view[0] & 1 else 3], "big")
    return view[0] & 0x0F if 0x80 <= view[0] <= 0x9F else 0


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
    """Return the `record_size` of a record given as a row."""
    key, value, headers, _ = row
    size = len(key or b"") + len(value or b"")
    if headers:
        for name, text in headers.items():
            size += len(name.encode()) + len(text.encode())
    return size
