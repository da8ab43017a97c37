"""The bytes of a listing, compressed while they wait for their client."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from cute_logger.common.units import KiB
from cute_logger.storage.batches.compression import zstd

PIECE_BYTES: Final = 64 * KiB
_ZSTD_LEVEL: Final = 1


class ListingBody:
    """A byte string that grows at its end. One below `PIECE_BYTES` is never compressed."""

    def __init__(self) -> None:
        self.size = 0
        self.compressed_bytes = 0
        self._compressed: list[bytes] = []
        self._tail = bytearray()

    @property
    def is_small(self) -> bool:
        return not self._compressed

    def write(self, data: bytes | bytearray) -> None:
        self.size += len(data)
        self._tail += data
        while len(self._tail) >= PIECE_BYTES:
            self._compress_piece()

    def extend(self, other: ListingBody) -> None:
        """Append another body without decompressing it."""
        if self._tail and not other.is_small:
            self._compress_piece()
        self._compressed += other._compressed
        self.compressed_bytes += other.compressed_bytes
        self.size += other.size - len(other._tail)
        self.write(other._tail)

    def _compress_piece(self) -> None:
        piece = zstd().compress(self._tail[:PIECE_BYTES], _ZSTD_LEVEL)
        del self._tail[:PIECE_BYTES]
        # The compressor shrinks a larger allocation in place; keeping that fragments the heap.
        self._compressed.append(bytes(memoryview(piece)))
        self.compressed_bytes += len(piece)

    def pieces(self) -> Iterator[bytes]:
        """Yield the bytes in pieces of at most `PIECE_BYTES`."""
        for piece in self._compressed:
            yield zstd().decompress(piece)
        if self._tail:
            yield bytes(self._tail)
