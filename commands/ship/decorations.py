"""Decorated Python tracebacks: in color, with loguru's marker, or in the boxes of rich."""

from __future__ import annotations

import re
from typing import Final

from cute_logger.node.log_lines.formats import COLOR

HEADING: Final = b"Traceback (most recent call last):"
FRAME: Final = b'  File "'
BOX_HEADING: Final = r"(?:╭|┌)(?>─)++ Traceback \(most recent call last\) "
BOX_EDGE: Final = "(?:╭|┌|│|╰|└)"

_COLOR: Final = re.compile(COLOR.pattern.encode())
_BOX_HEADING: Final = re.compile(BOX_HEADING.encode())
_BOX: Final = re.compile(f"(?:{COLOR.pattern})*{BOX_EDGE}".encode())
_FIRST_BYTES: Final = b"\x1b>\xe2"
"""The first bytes of a color, of loguru's marker, and of a box."""
_CURRENT_LINE: Final = "│ ❱".encode()


def undecorated(raw: bytes) -> bytes:
    """Return a line with the beginning that it has in Python's own tracebacks.

    A line of a box becomes an indented one, which has text only if it is a frame's current line.
    """
    if not raw or raw[0] not in _FIRST_BYTES:
        return raw
    raw = _COLOR.sub(b"", raw)
    if raw.startswith(b'> File "'):
        return b" " + raw[1:]
    if _BOX_HEADING.match(raw):
        return HEADING
    if raw.startswith(_CURRENT_LINE):
        return b"    " + raw
    return b"    " if is_boxed(raw) else raw


def is_boxed(raw: bytes) -> bool:
    """Return whether a line is part of a box, which need not be a traceback."""
    return _BOX.match(raw) is not None
