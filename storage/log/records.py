"""Decoding a log's records in pieces: cheap both for the first record and for all of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from ..batches.batch import BATCH_HEADER_SIZE, Batch
from ..batches.codec import CODEC_NONE
from ..batches.record import StoredRecord, decode_rows
from ..errors import CorruptBatch

_PIECE_BYTES_MIN = 4096
_PIECE_BYTES_MAX = 256 * 1024
_FEW_RECORDS = 16
"""The largest batch that is decoded whole although the caller may want only one record."""


def record_pieces(
    read: Callable[[int, int], list[Batch]], offset: int
) -> Iterator[Iterable[StoredRecord]]:
    """Yield the records from `offset` in groups. Reads one batch, and then ever larger pieces."""
    piece_bytes = 1
    while batches := read(offset, piece_bytes):
        if singles := _decode_singles(batches):
            yield singles
        for batch in batches[len(singles) :]:
            if batch.base_offset < offset:
                first = _decode_one(batch, offset)
                yield first
                yield batch.records_from(offset + len(first))
            else:
                yield batch.records()
        offset = batches[-1].next_offset
        piece_bytes = min(max(4 * piece_bytes, _PIECE_BYTES_MIN), _PIECE_BYTES_MAX)


def _decode_singles(batches: list[Batch]) -> list[StoredRecord]:
    """Decode the leading batches that hold one plain record each, faster than `Batch.records`."""
    records = []
    for batch in batches:
        if batch.span != 1 or batch.count != 1 or batch.codec != CODEC_NONE:
            break
        try:
            ((key, value, headers, own_time),) = decode_rows(batch.data[BATCH_HEADER_SIZE:])
        except (CorruptBatch, ValueError):
            break  # `Batch.records` accepts text, and reports anything else
        timestamp = batch.timestamp if own_time is None else own_time
        records.append(StoredRecord(batch.base_offset, timestamp, key, value, headers or {}))
    return records


def _decode_one(batch: Batch, offset: int) -> list[StoredRecord]:
    """Return the record at `offset` if it can be decoded without the others, and that pays."""
    try:
        return batch.records_at([offset]) if batch.count > _FEW_RECORDS else []
    except CorruptBatch:
        return []  # `Batch.records_from` accepts text, and reports anything else
