"""Batches as Kafka's clients read them.

A batch from a Kafka client goes back as it came, except for its offset and leader epoch. Any other
is built from its records, at 1 to 3 µs each. Compaction leaves holes between offsets and batches
without records: Kafka's clients understand both.
"""

from __future__ import annotations

import struct
from typing import Final

from ...common.headers import from_stored, pairs_of
from ..filesystem import Buffer
from .batch import Batch
from .codec import CODEC_KAFKA
from .kafka import NO_TIMESTAMP, build_kafka_batch
from .record import Row

_KEPT_PLACE: Final = struct.Struct(">qi")
_PLACE: Final = struct.Struct(">qii")
"""Base offset, length and leader epoch: the fields that Kafka's checksum does not cover."""
_EPOCH_MASK: Final = 2**31 - 1


def kafka_parts(batch: Batch, leader_epoch: int | None = None) -> tuple[Buffer, Buffer]:
    """Return the bytes of the batch in Kafka's format, in two parts, for `writelines` or a join.

    Its leader epoch is the Raft term unless given. Raises CorruptBatch as `Batch.rows` does.
    """
    body: Buffer = batch.body if batch.codec == CODEC_KAFKA else _made_of(batch)
    inner, length = _KEPT_PLACE.unpack_from(body)
    epoch = batch.term & _EPOCH_MASK if leader_epoch is None else leader_epoch
    place = _PLACE.pack(batch.base_offset + inner, length, epoch)
    return place, memoryview(body)[_PLACE.size :]


def _made_of(batch: Batch) -> bytes:
    offsets, rows = batch.rows()
    stamps = [batch.timestamp if row[3] is None else row[3] for row in rows]
    first = stamps[0] if stamps else NO_TIMESTAMP
    parts: list[bytes] = []
    for offset, stamp, row in zip(offsets, stamps, rows, strict=True):
        record = _record(row, stamp - first, offset - batch.base_offset)
        parts += _varint(len(record)), record
    return build_kafka_batch(
        b"".join(parts),
        count=len(rows),
        last_offset_delta=batch.span - 1,
        base_timestamp=first,
        max_timestamp=max(stamps, default=NO_TIMESTAMP),
    )


def _record(row: Row, later: int, delta: int) -> bytes:
    key, value, headers, _ = row
    parts = [b"\0", _varint(later), _varint(delta), *_text(key), *_text(value)]
    pairs = pairs_of(from_stored(headers)) if headers else ()
    parts.append(_varint(len(pairs)))
    for name, header in pairs:
        parts += *_text(name), *_text(header)
    return b"".join(parts)


def _text(data: str | bytes | None) -> tuple[bytes, bytes]:
    if isinstance(data, str):
        data = data.encode()
    return (b"\x01", b"") if data is None else (_varint(len(data)), data)


def _varint(number: int) -> bytes:
    number = (number << 1) ^ (number >> 63)
    if number < 0x80:
        return bytes((number,))
    parts = bytearray()
    while number >= 0x80:
        parts.append(number & 0x7F | 0x80)
        number >>= 7
    parts.append(number)
    return bytes(parts)
