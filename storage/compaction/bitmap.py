"""A bitmap says which records of a run of segments stay: a byte per record in the order of the log,
1 for one that is kept, 0 for one that goes.
"""

from __future__ import annotations

import zlib

from ..batches.batch import Batch
from ..errors import StorageError
from ..filesystem import Buffer

BITMAP_RECORDS_MAX = 4_000_000
"""Records of one run; a bitmap of so many takes less than 700 KB when packed."""


class BitmapReader:
    """Hands a bitmap out batch by batch."""

    def __init__(self, bitmap: bytes) -> None:
        self._bitmap = bitmap
        self._position = 0

    def __call__(self, batch: Batch) -> Buffer:
        """Raises WrongBitmap if there are more records than the bitmap knows."""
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
