"""A record's key and time from the fields of its JSON value, for `cute produce` and HTTP."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from ..common.moments import Local, looks_like_seconds, parse_moment
from ..common.units import shown
from .nearest import unknown

_OBJECT: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_SECONDS: Final = re.compile(r"([0-9]{10})\.([0-9]+)")
_MS_MIN: Final = 10**9
"""Smallest plausible timestamp in ms (12 January 1970). Smaller values come from dates written as
numbers, such as 20260131 or Excel's 46053.
"""


def fields_of(line: bytes) -> Mapping[str, msgspec.Raw] | None:
    """Return the undecoded fields of a JSON object; None if `line` is anything else.

    Loggers also write NaN and invalid Unicode. In such a line, fractions are returned as strings.
    """
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return _OBJECT.decode(line)
    with suppress(ValueError, RecursionError):
        fields = json.loads(line.decode(errors="surrogateescape"), parse_float=str)
        if isinstance(fields, dict):
            return {
                name.encode(errors="replace").decode(): msgspec.Raw(json.dumps(value))
                for name, value in fields.items()
            }
    return None


def field_text(fields: Mapping[str, msgspec.Raw], name: str) -> str:
    """Return a field's string, "" for null, or other JSON as it is written. Raises ValueError."""
    if name not in fields:
        raise ValueError(unknown("field", name, fields))
    raw = bytes(fields[name])
    if raw.startswith(b'"'):
        try:
            return msgspec.json.decode(raw, type=str)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from error
    return "" if raw == b"null" else raw.decode()


def field_ms(text: str, local: Local) -> int:
    """Parse a field's time, which may be a number of seconds, into ms. Raises ValueError."""
    if seconds := _SECONDS.fullmatch(text):
        return int(seconds[1] + seconds[2][:3].ljust(3, "0"))
    ms = parse_moment(text, local)
    if text.strip().isdigit() and looks_like_seconds(ms):
        return ms * 1000
    if ms < _MS_MIN:
        example = "expected a time such as 2026-01-31 12:00"
        raise ValueError(f"{shown(text)} is in early 1970 or before: {example}")
    return ms
