"""The refusal of a new record's timestamp that is evidently not in milliseconds."""

from __future__ import annotations

from .moments import YEAR_10000_MS, looks_like_seconds

_EXPECTED = "expected ms since the epoch, but this may be"


def timestamp_unit_error(ms: int) -> str | None:
    """Return why a number is refused as a new record's timestamp, or None if it is plausible."""
    if looks_like_seconds(ms):
        remedy = "Multiply it by 1000, or pass a date and time with a zone"
        return f"{ms} is in early 1970: {_EXPECTED} seconds. {remedy}"
    if ms >= YEAR_10000_MS:
        return f"{ms} is after the year 9999: {_EXPECTED} microseconds or nanoseconds"
    return None
