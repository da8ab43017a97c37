"""Detection of Unicode's encodings, and repair of invalid text."""

from __future__ import annotations

import codecs
import re
from typing import Final

from cute_logger.common.headers import escape_bytes
from cute_logger.common.units import KiB

BEGINNINGS: Final = {
    "utf-32": re.compile(rb"\xff\xfe\0\0|\0\0\xfe\xff"),
    "utf-16": re.compile(rb"\xff\xfe|\xfe\xff"),
    "utf-8-sig": re.compile(rb"\xef\xbb\xbf"),
    "utf-16-le": re.compile(rb"(?:[^\0]\0){4}"),
    "utf-16-be": re.compile(rb"(?:\0[^\0]){4}"),
}
"""The first bytes of a text, by encoding. The first match counts."""
_SURROGATE: Final = re.compile(rb"\\u[dD][89a-fA-F]")
_UP_TO_LONE_SURROGATE: Final = re.compile(
    rb"((?>[^\\]++|\\u[dD][89abAB]..\\u[dD][c-fC-F]..|\\(?!u[dD][89a-fA-F]).)*+)(\\u[dD]...)?",
    re.DOTALL,
)
ESCAPE_BYTES: Final = len(r"\xe9")
_PIECE_BYTES: Final = 16 * KiB


def as_utf_8(raw: bytes) -> tuple[bytes, bool]:
    """Return a line, each invalid byte as an escape like `\\xe9`, and whether it has none."""
    try:
        raw.decode()
    except UnicodeDecodeError:
        return escape_bytes(raw).encode(), False
    return raw, True


def quote_byte_escapes(text: bytes) -> bytes:
    """Double the backslash of each escape from `as_utf_8`, so that JSON reads it as text."""
    # Escaped backslashes are set aside as a byte that UTF-8 lacks. A regular expression would take
    # 200 bytes of memory for each match.
    return text.replace(rb"\\", b"\xff").replace(rb"\x", rb"\\x").replace(b"\xff", rb"\\")


def readable_size(raw: bytes, bytes_max: int) -> int:
    """Return how many of a line's bytes to read so that `as_utf_8` gives about `bytes_max`."""
    size = min(len(raw), bytes_max)
    if raw.isascii():
        return size
    decoder, valid = codecs.getincrementaldecoder("utf-8")("ignore"), 0
    for end in range(_PIECE_BYTES, size, _PIECE_BYTES):
        valid += len(decoder.decode(raw[end - _PIECE_BYTES : end]).encode())
        if valid + (end - valid) * ESCAPE_BYTES > bytes_max:
            return end
    return size


def valid_unicode(raw: bytes) -> bytes:
    """Replace invalid UTF-8, and the lone surrogates of JavaScript's truncated strings."""
    if not raw.isascii():
        raw = _replace_invalid(raw.removeprefix(codecs.BOM_UTF8))
    if not _SURROGATE.search(raw):
        return raw
    repaired = bytearray(raw)
    for found in _UP_TO_LONE_SURROGATE.finditer(raw):
        if found[2]:
            repaired[found.start(2) : found.end(2)] = rb"\ufffd"
    return bytes(repaired)


def _replace_invalid(raw: bytes) -> bytes:
    if len(raw) <= _PIECE_BYTES:
        return raw.decode(errors="replace").encode()
    # In pieces, because one emoji makes a string take four bytes for every character.
    pieces = (raw[at : at + _PIECE_BYTES] for at in range(0, len(raw), _PIECE_BYTES))
    return b"".join(map(str.encode, codecs.iterdecode(pieces, "utf-8", "replace")))
