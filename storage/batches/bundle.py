"""Bundles: consecutive small batches, verified but not parsed, for readers of the stored bytes.

Making an object for each batch of one record costs several times as much as its checksum.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec
from crc32c import crc32c

from ..errors import CorruptBatch
from .batch import BATCH_HEADER_SIZE, MAGIC, VERSION, VIEW_BYTES_MIN, Batch, parse_batch
from .codec import CODEC_NONE, CODECS
from .record import StoredRecord, decode_rows

_START: Final = struct.Struct("<IIIIIQ")
"""A header's checksum, kind, size, count, span and base offset."""
_SINGLE: Final = struct.Struct("<7xBII4xQq")
"""A header's codec, size, count, base offset and timestamp."""
_KINDS: Final = frozenset(MAGIC | VERSION << 16 | codec << 24 for codec in CODECS.values())
"""Magic, version and codec, as one number, of the batches that clients read as they are stored."""


class Bundle(Batch, frozen=True, gc=False):
    """Several batches: `data`, `size`, `count` and `span` cover all, and the rest is the first's.

    It can only be sent, or passed to `decode_singles`. It has no body, and is never cached.
    """


def parse_bundle(chunk: bytes, base_offset: int, offsets: range, bytes_max: int) -> Bundle | None:
    """Return the batches that hold `offsets`, from a chunk that begins with `base_offset`.

    The bundle ends at `bytes_max`, and before a batch that is large, sparse, invalid or of another
    kind. An ordinary read then handles that one.
    """
    unpack, start, stop = _START.unpack_from, offsets.start, offsets.stop
    first = position = 0
    due, last = base_offset, len(chunk) - BATCH_HEADER_SIZE
    while due < stop and position <= last:
        crc, kind, size, count, span, offset = unpack(chunk, position)
        end = position + size
        if kind not in _KINDS or offset != due or not 0 < count == span:
            break
        if not BATCH_HEADER_SIZE <= size < VIEW_BYTES_MIN or end > len(chunk):
            break
        if crc32c(chunk[position + 4 : end]) != crc:
            break
        if due + span <= start:
            first = end
        elif end - first > bytes_max:
            break
        position, due = end, due + span
    if position == first:
        return None
    head = Bundle(*msgspec.structs.astuple(parse_batch(chunk, first)))
    count, data = due - head.base_offset, chunk[first:position]
    return msgspec.structs.replace(head, size=len(data), count=count, span=count, data=data)


def decode_singles(data: bytes | memoryview) -> list[StoredRecord]:
    """Decode the leading batches of one plain record each, from bytes that are verified and dense.

    `Batch.records` handles the batch at which this stops, or reports its error.
    """
    records = []
    position = 0
    while position < len(data):
        codec, size, count, offset, timestamp = _SINGLE.unpack_from(data, position)
        if count != 1 or codec != CODEC_NONE:
            break
        body = data[position + BATCH_HEADER_SIZE : position + size]
        try:
            ((key, value, headers, own_time),) = decode_rows(body)
        except CorruptBatch, ValueError:
            break
        if own_time is not None:
            timestamp = own_time
        records.append(StoredRecord(offset, timestamp, key, value, headers or {}))
        position += size
    return records
