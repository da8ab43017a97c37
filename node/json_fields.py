"""A record's key and time from the fields of its JSON value, for `cute produce` and HTTP."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from ..common.moments import (
    LocalTimeMode,
    is_relative,
    looks_like_seconds,
    parse_moment,
    timestamp_us,
)
from ..common.units import quote_short
from .suggestions import unknown_name_message

_OBJECT: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_STRING: Final = msgspec.json.Decoder(str)
_DATE_AS_DIGITS: Final = re.compile(
    r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])([01]\d|2[0-3])([0-5]\d){1,2}", re.ASCII
)
_EXPECTED: Final = "expected a time such as 2026-01-31T12:00:00Z, or a number since the epoch"
_MS_MIN: Final = 10**9
"""Smallest plausible timestamp in ms (12 January 1970). Smaller values come from dates written as
numbers, such as 20260131 or Excel's 46053.
"""


def raw_fields(line: bytes) -> Mapping[str, msgspec.Raw] | None:
    """Return the undecoded fields of a JSON object; None if `line` is anything else.

    Loggers also write NaN and invalid Unicode. In such a line, fractions are returned as strings.
    """
    try:
        return _OBJECT.decode(line)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return _lenient_fields(line)


def _lenient_fields(line: bytes) -> Mapping[str, msgspec.Raw] | None:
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
        raise ValueError(unknown_name_message("field", name, fields))
    raw = bytes(fields[name])
    if raw.startswith(b'"'):
        try:
            return _STRING.decode(raw)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from error
    return "" if raw == b"null" else raw.decode()


def field_ms(text: str, local: LocalTimeMode) -> int:
    """Parse a field's time into ms; a number may count seconds, ms, µs or ns. Raises ValueError.

    Relative times such as `-10m` are accepted only together with local ones, as in a shell.
    """
    if (us := timestamp_us(text)) is not None and us >= _MS_MIN * 1000:
        return us // 1000
    if _DATE_AS_DIGITS.fullmatch(text.strip()):
        raise ValueError(f"{quote_short(text)} looks like a date without separators: {_EXPECTED}")
    if local is LocalTimeMode.NONE and is_relative(text):
        raise ValueError(f"{quote_short(text)} is not a fixed point in time: {_EXPECTED}")
    try:
        ms = parse_moment(text, local)
    except ValueError as error:
        has_relative_examples = "is not a valid time: expected" in str(error)
        if local is LocalTimeMode.NONE and has_relative_examples:
            raise ValueError(f"{quote_short(text)} is not a valid time: {_EXPECTED}") from error
        raise
    if text.strip().isdigit() and looks_like_seconds(ms):
        return ms * 1000
    if ms < _MS_MIN:
        example = "expected a time such as 2026-01-31 12:00"
        raise ValueError(f"{quote_short(text)} is in early 1970 or before: {example}")
    return ms
