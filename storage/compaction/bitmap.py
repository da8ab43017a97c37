"""The compaction bitmap: one byte per record of consecutive segments, 1 if the record is kept."""

from __future__ import annotations

import zlib

from ..batches.batch import Batch
from ..errors import StorageError
from ..filesystem import Buffer

BITMAP_RECORDS_MAX = 4_000_000
"""The most records that one merge may read; their bitmap compresses to less than 700 KB."""


class BitmapReader:
    """A reader that hands out a bitmap batch by batch."""

    def __init__(self, bitmap: bytes) -> None:
        self._bitmap = bitmap
        self._position = 0

    def __call__(self, batch: Batch) -> Buffer:
        """Return the bitmap's next part, for `batch`. Raises WrongBitmap if it is too short."""
        position = self._position
        self._position += batch.count
        bitmap = self._bitmap[position : self._position]
        if len(bitmap) < batch.count:
            raise WrongBitmap("bitmap is shorter than the number of records")
        return bitmap


class WrongBitmap(StorageError):
    """A compaction bitmap does not match the batches that it is applied to."""


def compress_bitmap(bitmap: Buffer) -> bytes:
    return zlib.compress(bitmap, 1)


def decompress_bitmap(packed: bytes) -> bytes:
    """Decompress a bitmap packed by `compress_bitmap`. Raises ValueError for invalid input."""
    decompressor = zlib.decompressobj()
    try:
        bitmap = decompressor.decompress(packed, BITMAP_RECORDS_MAX + 1)
    except zlib.error as error:
        raise ValueError(f"invalid bitmap: {error}") from None
    if len(bitmap) > BITMAP_RECORDS_MAX:
        raise ValueError(f"bitmap exceeds {BITMAP_RECORDS_MAX} records")
    if not decompressor.eof:
        raise ValueError("bitmap is truncated")
    if bitmap.strip(b"\0\1"):
        raise ValueError("bitmap contains a byte other than 0 or 1")
    return bitmap
