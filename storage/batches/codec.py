"""The codecs of a batch's body: none, one zstd frame, one lz4 frame, or a Kafka batch.

A Kafka batch is stored as received (`kafka.py`), and unpacks to the same rows as a native body.

A zstd frame that needs a window of more than 8 MiB is corrupt; no level below 20 asks for one.

Both libraries release the GIL while they work.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

from ..errors import CorruptBatch, UnpacksTooLarge
from ..filesystem import Buffer
from .compression import decompress_lz4, decompress_zstd, lz4, zstd
from .kafka import to_native_body
from .position_table import CODEC_POSITIONS, without_positions

CODEC_NONE: Final = 0
CODEC_ZSTD: Final = 1
CODEC_LZ4: Final = 2
CODEC_KAFKA: Final = 8
CODEC_REFERENCE: Final = 9
"""The codec of a segment reference, whose body points to records in a staging stream.

Such a body cannot be decompressed; see `segment_reference.py`.
"""
CODECS: Final = MappingProxyType({"none": CODEC_NONE, "zstd": CODEC_ZSTD, "lz4": CODEC_LZ4})
"""The codecs of native bodies, by the names that settings use."""

ZSTD_LEVEL: Final = 3
ZSTD_WINDOW_LOG_MAX: Final = 23
_TINY_BYTES: Final = 64
_GAIN: Final = 16
"""A body is stored compressed only if that saves at least 1/_GAIN of its size."""


def codec_name(codec: int) -> str:
    """Return the name of `codec`, a number as text if this version does not know it."""
    if codec - CODEC_POSITIONS in CODECS.values():
        codec -= CODEC_POSITIONS
    codecs = {**CODECS, "kafka": CODEC_KAFKA, "link": CODEC_REFERENCE}
    return next((name for name, known in codecs.items() if known == codec), str(codec))


def compress(codec: int, body: bytes) -> tuple[int, bytes]:
    """Return the codec used and the compressed `body`; CODEC_NONE if compression does not pay."""
    if codec == CODEC_NONE or len(body) < _TINY_BYTES:
        return CODEC_NONE, body
    packed: bytes = (
        zstd().compress(body, ZSTD_LEVEL) if codec == CODEC_ZSTD else lz4().compress(body)
    )
    if len(packed) > len(body) - len(body) // _GAIN:
        return CODEC_NONE, body
    return codec, packed


def decompress(codec: int, body: Buffer, bytes_max: int) -> Buffer:
    """Return the decompressed body, at most `bytes_max` long; an uncompressed one is not copied.

    Raises UnpacksTooLarge, and CorruptBatch for anything but one whole frame of a known codec.
    """
    if codec == CODEC_NONE:
        if len(body) > bytes_max:
            raise UnpacksTooLarge(None, 0, f"batch body exceeds {bytes_max} bytes")
        return body
    if codec == CODEC_ZSTD:
        return decompress_zstd(body, bytes_max, ZSTD_WINDOW_LOG_MAX)
    if codec == CODEC_LZ4:
        return decompress_lz4(body, bytes_max)
    if codec == CODEC_KAFKA:
        return to_native_body(body, bytes_max)
    if codec - CODEC_POSITIONS in CODECS.values():
        return decompress(codec - CODEC_POSITIONS, without_positions(body), bytes_max)
    raise CorruptBatch(None, 0, f"unknown codec {codec}")
