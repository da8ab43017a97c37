"""The bitmap of kept records of a run of segments: a byte per record in log order, 1 to keep it."""

from __future__ import annotations

import zlib

from ..batches.batch import Batch
from ..errors import StorageError
from ..filesystem import Buffer

BITMAP_RECORDS_MAX = 4_000_000
"""The most records in one run; such a bitmap compresses to less than 700 KB."""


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
            raise WrongBitmap("there are more records than the bitmap knows")
        return bitmap


class WrongBitmap(StorageError):
    """A bitmap was made for other batches."""


def pack_bitmap(bitmap: Buffer) -> bytes:
    return zlib.compress(bitmap, 1)


def unpack_bitmap(packed: bytes) -> bytes:
    """Undo `pack_bitmap`; raises ValueError for anything else."""
    decompressor = zlib.decompressobj()
    try:
        bitmap = decompressor.decompress(packed, BITMAP_RECORDS_MAX + 1)
    except zlib.error as error:
        raise ValueError(f"no bitmap: {error}") from None
    if not decompressor.eof or len(bitmap) > BITMAP_RECORDS_MAX or bitmap.strip(b"\0\1"):
        raise ValueError("no bitmap: not whole, too long, or of other bytes than 0 and 1")
    return bitmap
