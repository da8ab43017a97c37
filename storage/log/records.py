"""Decoding a log's records in pieces: cheap both for the first record and for all of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from ..batches.batch import Batch
from ..batches.bundle import Bundle, decode_singles
from ..batches.record import StoredRecord
from ..errors import CorruptBatch

_PIECE_BYTES_MIN = 4096
_PIECE_BYTES_MAX = 256 * 1024
_NO_END = 2**64
_FEW_RECORDS = 16
"""The largest batch that is decoded whole although the caller may want only one record."""


def record_pieces(
    read: Callable[[int, int], list[Batch]],
    read_bundle: Callable[[range, int], Bundle | None],
    offset: int,
) -> Iterator[Iterable[StoredRecord]]:
    """Yield the records from `offset` in groups. Reads one batch, and then ever larger pieces."""
    piece_bytes = 1
    while batches := read(offset, piece_bytes):
        for batch in batches:
            if batch.span == batch.count == 1:
                yield decode_singles(batch.data) or batch.records()
            elif batch.base_offset < offset:
                first = _decode_one(batch, offset)
                yield first
                yield batch.records_from(offset + len(first))
            else:
                yield batch.records()
        offset = batches[-1].next_offset
        piece_bytes = _grown(piece_bytes)
        # While batches hold one record each, an object for each batch would be the largest cost.
        are_singles = offset - batches[0].base_offset == len(batches)
        while are_singles and (bundle := read_bundle(range(offset, _NO_END), piece_bytes)):
            singles = decode_singles(bundle.data) if bundle.base_offset == offset else []
            offset += len(singles)
            yield singles
            # A bundle that ends early has wasted most of its read.
            are_singles = offset == bundle.next_offset and 2 * bundle.size > piece_bytes
            piece_bytes = _grown(piece_bytes)


def _grown(piece_bytes: int) -> int:
    return min(max(4 * piece_bytes, _PIECE_BYTES_MIN), _PIECE_BYTES_MAX)


def _decode_one(batch: Batch, offset: int) -> list[StoredRecord]:
    """Return the record at `offset` if it can be decoded without the others, and that pays."""
    try:
        return batch.records_at([offset]) if batch.count > _FEW_RECORDS else []
    except CorruptBatch:
        return []  # `Batch.records_from` accepts text, and reports anything else
