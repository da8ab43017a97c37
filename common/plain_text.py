"""Conversion of input files to plain UTF-8: handles byte-order marks, UTF-16 and gzip.

All text that `cute` and nodes read goes through `to_plain_text`: records' lines, settings, secrets.
"""

from __future__ import annotations

import codecs
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

PIECE_BYTES: Final = 256 * 1024
"""The most bytes read or decompressed at a time, regardless of the compression ratio."""

GZIP: Final = b"\x1f\x8b\x08"
_GZIP_WINDOW: Final = 16 + zlib.MAX_WBITS
_UTF16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_PACKED: Final = {
    b"\x28\xb5\x2f\xfd": ("compressed with zstd", "zstdcat"),
    b"\xfd7zXZ\x00": ("compressed with xz", "xzcat"),
    b"BZh91AY&SY": ("compressed with bzip2", "bzcat"),
    b"\x04\x22\x4d\x18": ("compressed with lz4", "lz4cat"),
    b"PK\x03\x04": ("a zip archive or an .xlsx file", "funzip"),
}
"""Formats that are refused, by magic bytes: a description, and the program that unpacks them."""
_BEGINNINGS: Final = (GZIP, codecs.BOM_UTF8, *_UTF16, *_PACKED)


class NotPlainText(ValueError):
    """The input cannot be converted to UTF-8 text; the message names its format or the error."""

    def __init__(self, message: str, program: str | None = None) -> None:
        super().__init__(message)
        self.program = program
        """The program that turns the input into text, if one is known."""


def checked_encoding(name: str) -> str:
    """Return the name of an encoding in which a newline is one byte. Raises ValueError."""
    with suppress(LookupError, ValueError):
        if b"a\n".decode(name, "backslashreplace") == "a\n":
            return name
    raise ValueError(f"expected an encoding that extends ASCII (UTF-16 is detected), got {name!r}")


def to_plain_text(chunks: Iterable[bytes], forms: list[str] | None = None) -> Iterator[bytes]:
    """Yield the text in `chunks` as UTF-8 without a byte-order mark, each piece as it arrives.

    Input that is neither compressed nor marked passes unchanged, whatever it holds. The names of
    the encodings that were undone are appended to `forms`. Raises NotPlainText.
    """
    forms = [] if forms is None else forms
    rest = iter(chunks)
    first = _first_chunks(rest)
    if first.startswith(GZIP):
        forms.append("gzip")
        rest = decompress_gzip(chain([first], rest))
        first = _first_chunks(rest)
    for beginning, (name, program) in _PACKED.items():
        if first.startswith(beginning):
            raise NotPlainText(f"it is {name}", program)
    if first.startswith(_UTF16):
        forms.append("UTF-16")
        return _from_utf16(chain([first], rest))
    if first.startswith(codecs.BOM_UTF8):
        forms.append("a byte-order mark")
        first = first.removeprefix(codecs.BOM_UTF8)
    return chain([first], rest)


def read_plain(path: str, bytes_max: int = 1 << 20, forms: list[str] | None = None) -> bytes:
    """Return the text of a small file; `~` is expanded. Raises OSError, NotPlainText."""
    text = b""
    with Path(path).expanduser().open("rb") as file:
        for piece in to_plain_text(iter(lambda: file.read(PIECE_BYTES), b""), forms):
            text += piece
            if len(text) > bytes_max:
                raise NotPlainText(f"it is longer than {bytes_max} bytes")
    return text


def _first_chunks(chunks: Iterator[bytes]) -> bytes:
    """Consume and return the first chunks, as many as it takes to recognise the format."""
    first = b""
    for chunk in chunks:
        first += chunk
        if not any(known.startswith(first) and known != first for known in _BEGINNINGS):
            break
    return first


def decompress_gzip(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Decompress gzip, several concatenated members too. Raises NotPlainText."""
    unpacker, is_within = zlib.decompressobj(_GZIP_WINDOW), False
    try:
        for chunk in chunks:
            while is_within or chunk.strip(b"\0"):  # zeros after a member are padding
                piece = unpacker.decompress(
                    chunk if is_within else chunk.lstrip(b"\0"), PIECE_BYTES
                )
                yield piece
                chunk, is_within = unpacker.unconsumed_tail, not unpacker.eof
                if unpacker.eof:
                    chunk, unpacker = unpacker.unused_data, zlib.decompressobj(_GZIP_WINDOW)
                elif not chunk and len(piece) < PIECE_BYTES:
                    break
    except zlib.error as error:
        raise NotPlainText("its gzip data is damaged") from error
    if is_within:
        raise NotPlainText("its gzip data is truncated")


def _from_utf16(chunks: Iterable[bytes]) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder("utf-16")()
    try:
        for chunk in chunks:
            yield decoder.decode(chunk).encode()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        raise NotPlainText(f"its UTF-16 is damaged: {error.reason}") from error
