"""Bounded decompression of zstd, lz4, gzip and snappy.

- The input is exactly one frame: anything else, a short frame or trailing bytes, is corrupt.
- The output has at most `bytes_max` bytes, and memory use is proportional to the output, whatever
  the frame claims: 8 KB of zstd can expand to 256 MB.

The libraries are imported on first use.
"""

from __future__ import annotations

import zlib
from functools import cache
from typing import Any, Final

from ..errors import CorruptBatch, UnpacksTooLarge
from ..filesystem import Buffer

_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_LZ4_MAGIC: Final = b"\x04\x22\x4d\x18"
"""The magic of an ordinary lz4 frame; skippable and legacy frames have others, and are refused."""
_LZ4_RATIO_MAX: Final = 255
_GZIP_BITS: Final = 16 + zlib.MAX_WBITS
_SNAPPY_BLOCKS: Final = b"\x82SNAPPY\0"
"""The magic of Java's snappy framing; two 4-byte numbers follow it, then blocks."""


def decompress_zstd(body: Buffer, bytes_max: int, window_log_max: int) -> bytes:
    """Decompress one zstd frame whose window is at most 2 ** `window_log_max` bytes.

    Raises UnpacksTooLarge, CorruptBatch.
    """
    library = zstd()
    if bytes(body[:4]) != _ZSTD_MAGIC:
        raise CorruptBatch(None, 0, "zstd: not a frame (bad magic number)")
    options = {library.DecompressionParameter.window_log_max: window_log_max}
    decompressor = library.ZstdDecompressor(options=options)
    try:
        plain: bytes = decompressor.decompress(body, bytes_max + 1)
    except library.ZstdError as error:
        raise CorruptBatch(None, 0, f"zstd: {error}") from error
    return _checked_output(plain, decompressor, bytes_max)


def decompress_lz4(body: Buffer, bytes_max: int) -> bytes:
    """Decompress one lz4 frame. Raises UnpacksTooLarge, CorruptBatch."""
    if bytes(body[:4]) != _LZ4_MAGIC:
        raise CorruptBatch(None, 0, "lz4: not a frame (bad magic number)")
    decompressor = lz4().LZ4FrameDecompressor()
    # The library allocates the whole limit up front, so bound it by the best possible ratio.
    yield_max = min(bytes_max + 1, _LZ4_RATIO_MAX * len(body))
    try:
        plain: bytes = decompressor.decompress(body, yield_max)
    except RuntimeError as error:
        raise CorruptBatch(None, 0, f"lz4: {error}") from error
    return _checked_output(plain, decompressor, bytes_max)


def decompress_gzip(body: Buffer, bytes_max: int) -> bytes:
    """Decompress one gzip member. Raises UnpacksTooLarge, CorruptBatch."""
    decompressor = zlib.decompressobj(_GZIP_BITS)
    try:
        plain = decompressor.decompress(body, bytes_max + 1)
    except zlib.error as error:
        raise CorruptBatch(None, 0, f"gzip: {error}") from error
    return _checked_output(plain, decompressor, bytes_max)


def decompress_snappy(body: Buffer, bytes_max: int) -> bytes:
    """Decompress raw snappy, or Java's blocks of it. Raises UnpacksTooLarge, CorruptBatch."""
    if bytes(body[: len(_SNAPPY_BLOCKS)]) != _SNAPPY_BLOCKS:
        return _decompress_raw_snappy(body, bytes_max)
    view, at, parts = memoryview(body), len(_SNAPPY_BLOCKS) + 8, []
    while at < len(view):
        end = at + 4 + int.from_bytes(view[at : at + 4], "big")
        if end > len(view):
            raise CorruptBatch(None, 0, "snappy: last block is truncated")
        parts.append(_decompress_raw_snappy(view[at + 4 : end], bytes_max))
        bytes_max -= len(parts[-1])
        at = end
    return b"".join(parts)


def _decompress_raw_snappy(body: Buffer, bytes_max: int) -> bytes:
    library = cramjam()
    try:
        if library.snappy.decompress_raw_len(body) > bytes_max:
            raise UnpacksTooLarge(None, 0, f"decompressed size exceeds {bytes_max} bytes")
        return bytes(library.snappy.decompress_raw(body))
    except library.DecompressionError as error:
        raise CorruptBatch(None, 0, str(error)) from error


def _checked_output(plain: bytes, decompressor: Any, bytes_max: int) -> bytes:
    # Decompressors are asked for one byte above the limit: that byte shows the excess.
    if len(plain) > bytes_max:
        raise UnpacksTooLarge(None, 0, f"decompressed size exceeds {bytes_max} bytes")
    if not decompressor.eof:
        raise CorruptBatch(None, 0, "compressed frame is truncated")
    if decompressor.unused_data:
        raise CorruptBatch(None, 0, "trailing bytes after the compressed frame")
    return plain


@cache
def zstd() -> Any:
    from compression import zstd as library

    return library


@cache
def lz4() -> Any:
    import lz4.frame  # type: ignore[import-untyped]  # it ships no types

    return lz4.frame


@cache
def cramjam() -> Any:
    import cramjam as library

    return library
