"""The start of a group that has no offset yet."""

from __future__ import annotations

from datetime import datetime
from typing import Literal, TypeAlias

from ...common.moments import END_MS, SECONDS_END, YEAR_10000_MS, moment_ms

Start: TypeAlias = Literal["earliest", "latest"] | int | str | datetime

_EXPECTED = "start: expected one of earliest, latest, or a time"


def start_time_ms(start: Start) -> int | None:
    """Return the time at which a new group starts: END_MS at the end, None at the beginning.

    Raises TypeError, ValueError.
    """
    if start == "earliest":
        return None
    if start == "latest":
        return END_MS
    try:
        ms = moment_ms("start", start)
    except ValueError as error:
        raise ValueError(f"{_EXPECTED}: {str(error).removeprefix('start: ')}") from None
    is_number = isinstance(start, int) or (isinstance(start, str) and start.strip().isdigit())
    if is_number and not SECONDS_END <= ms < YEAR_10000_MS:
        raise ValueError(
            f"{_EXPECTED} in ms since the epoch, got {start!r}. To start at an offset, commit it"
        )
    return ms if ms > 0 else None
