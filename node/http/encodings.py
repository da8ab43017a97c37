"""Decompression of request bodies by their `Content-Encoding`, in pieces of a bounded size."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

from ...common.plain_text import GZIP, PIECE_BYTES, NotPlainText, decompress_gzip
from ...storage.batches.codec import ZSTD_WINDOW_LOG_MAX
from ...storage.batches.compression import zstd
from ..requests.admission.thresholds import EXPANSION
from ..requests.problems import invalid

SLICE_BYTES: Final = 16 * 1024
"""Size in which compressed input is passed: libraries copy the rest of it after each member."""
PIECES_MAX: Final = 20_000
"""Limit on the steps of decompressing a body: each member takes one, even if it is empty."""


def _inflate(slices: Iterable[bytes]) -> Iterator[bytes]:
    """Decompress deflate. It should have zlib's header, which some senders leave out."""
    rest = iter(slices)
    first = next(rest, b"")
    has_header = first[:1] and first[0] & 0x0F == 8 and int.from_bytes(first[:2]) % 31 == 0
    unpacker = zlib.decompressobj(zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)
    try:
        for data in chain([first], rest):
            yield (piece := unpacker.decompress(data, PIECE_BYTES))
            while len(piece) == PIECE_BYTES and not unpacker.eof:
                yield (piece := unpacker.decompress(unpacker.unconsumed_tail, PIECE_BYTES))
            if unpacker.unused_data:
                raise NotPlainText("its deflate data has trailing bytes")
    except zlib.error as error:
        raise NotPlainText("its deflate data is damaged") from error
    if first and not unpacker.eof:
        raise NotPlainText("its deflate data is truncated")


def _decompress_zstd(slices: Iterable[bytes]) -> Iterator[bytes]:
    """Decompress zstd, several concatenated frames too."""
    library, unpacker = zstd(), None
    options = {library.DecompressionParameter.window_log_max: ZSTD_WINDOW_LOG_MAX}
    try:
        for data in slices:
            while data or (unpacker and not unpacker.needs_input):
                unpacker = unpacker or library.ZstdDecompressor(options=options)
                yield unpacker.decompress(data, PIECE_BYTES)
                data, unpacker = (unpacker.unused_data, None) if unpacker.eof else (b"", unpacker)
    except library.ZstdError as error:
        raise NotPlainText(f"its zstd data is damaged, or needs over 8 MiB: {error}") from error
    if unpacker:
        raise NotPlainText("its zstd data is truncated")


DECODERS: Final[dict[str, Callable[[Iterable[bytes]], Iterator[bytes]]]] = {
    "gzip": decompress_gzip,
    "x-gzip": decompress_gzip,
    "deflate": _inflate,
    "zstd": _decompress_zstd,
}


def estimated_size(body: bytes) -> int:
    """Estimate the size of a compressed body after decompression; gzip states it at its end."""
    if body.startswith(GZIP):
        return max(len(body), int.from_bytes(body[-4:], "little"))
    return len(body) * 2 * EXPANSION


def decompress_slices(encoding: str, slices: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the pieces of a body; the caller limits their total size. Raises Problem."""
    try:
        for count, piece in enumerate(DECODERS[encoding](slices)):
            if count == PIECES_MAX:
                raise invalid("Content-Encoding", f"the body has too many {encoding} members")
            yield piece
    except NotPlainText as error:
        raise invalid("Content-Encoding", f"cannot decompress the body: {error}") from error
