"""Detection of Unicode's encodings, and repair of invalid text."""

from __future__ import annotations

import re
from typing import Final

from cute_logger.common.headers import escape_bytes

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
_BACKSLASHES: Final = re.compile(rb"\\(?:\\|(?=x))")
"""An escaped backslash, or the one that begins a byte's escape."""


def as_utf_8(raw: bytes) -> tuple[bytes, bool]:
    """Return a line, each invalid byte as an escape like `\\xe9`, and whether it has none."""
    try:
        raw.decode()
    except UnicodeDecodeError:
        return escape_bytes(raw).encode(), False
    return raw, True


def quote_byte_escapes(text: bytes) -> bytes:
    """Double the backslash of each escape from `as_utf_8`, so that JSON reads it as text."""
    return _BACKSLASHES.sub(rb"\\\\", text)


def valid_unicode(raw: bytes) -> bytes:
    """Replace invalid UTF-8, and the lone surrogates of JavaScript's truncated strings."""
    if not raw.isascii():
        raw = raw.decode("utf-8-sig", "replace").encode()
    if not _SURROGATE.search(raw):
        return raw
    repaired = bytearray(raw)
    for found in _UP_TO_LONE_SURROGATE.finditer(raw):
        if found[2]:
            repaired[found.start(2) : found.end(2)] = rb"\ufffd"
    return bytes(repaired)
