"""The meaning of times in log lines, which often lack a zone or a year."""

from __future__ import annotations

import math
import re
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from cute_logger.common.units import quote_short

ZONE_HOURS: Final = {
    "Z": 0, "UTC": 0, "GMT": 0, "WET": 0, "WEST": 1, "CET": 1, "CEST": 2, "EET": 2, "EEST": 3,
    "EST": -5, "EDT": -4, "MST": -7, "MDT": -6, "PST": -8, "PDT": -7,
    "MSK": 3, "HKT": 8, "JST": 9, "KST": 9, "AEST": 10, "AEDT": 11, "NZST": 12, "NZDT": 13,
}  # fmt: skip
"""Abbreviations with one usual meaning. Others, such as CST, count only in the clock's zone."""
_OFFSET: Final = re.compile(r"([+-])([01]\d)(?::?([0-5]\d))?", re.ASCII)
_SEPARATORS: Final = re.compile(r"(?:\W|(?<=\d)T)+")
_CACHED_MAX: Final = 4096
_DISORDER_S: Final = 120
"""Time by which a line may be older than the one before it."""


def parse_zone(name: str) -> tzinfo:
    """Return the zone with this name or offset. Raises ValueError."""
    if found := _OFFSET.fullmatch(name):
        offset = timedelta(hours=int(found[2]), minutes=int(found[3] or 0))
        return timezone(-offset if found[1] == "-" else offset)
    if name.upper() in ("UTC", "Z"):
        return UTC
    if re.fullmatch(r"[\w/+-]{1,64}", name, re.ASCII):
        with suppress(KeyError, ValueError, OSError):
            return ZoneInfo(name)
    raise ValueError(
        f"expected a zone such as UTC, Europe/Berlin or +02:00, got {quote_short(name)}"
    )


class Clock:
    """The clock that dated a sequence of lines."""

    def __init__(
        self,
        zone: tzinfo | None = None,
        written_at: float | None = None,
        previous: float | None = None,
    ) -> None:
        """The defaults are the local zone, and that the last line was written now.

        Without `previous`, the first line is taken to be from the hour before `written_at`.
        """
        self.zone = zone
        self._written_at = written_at or math.inf
        if previous is None:
            previous = self.written_at - (3599 - _DISORDER_S if written_at else 1800)
        self.previous = previous
        """Time of the previous line, in seconds since the epoch."""
        self._minutes: dict[tuple[str, str | None], list[int]] = {}

    @property
    def written_at(self) -> float:
        return min(self._written_at, time.time())

    def was_just_set_back(self) -> bool:
        """Return whether daylight saving time ended in the two hours before the last write."""
        times = (self.written_at - ago for ago in (0, 1800, 3600))
        return any(datetime.fromtimestamp(each, self.zone).fold for each in times)

    def minute_s(self, text: str, layout: str, zone: str | None) -> int | None:
        """Return the seconds since the epoch of a date, hour and minute; None if unsure.

        `layout` is for `strptime`, with a space for each separator. In the hour that repeats when
        daylight saving time ends, the choice is the first time that follows the previous line's.
        """
        if (meanings := self._minutes.get((text, zone))) is None:
            if len(self._minutes) >= _CACHED_MAX:
                self._minutes.clear()
            try:
                meanings = self._meanings(self._parse(_SEPARATORS.sub(" ", text), layout), zone)
            except ValueError, OverflowError, OSError:
                meanings = []
            self._minutes[text, zone] = meanings
        if not meanings:
            return None
        first, last = meanings[0], meanings[-1]
        self.previous = chosen = last if first < self.previous - _DISORDER_S <= last else first
        return chosen

    def _parse(self, text: str, layout: str) -> datetime:
        """Parse a time. A missing year is the last in which it is not after the time of writing."""
        if "%y" in layout.lower():
            return datetime.strptime(text, layout)
        latest = datetime.fromtimestamp(self.written_at) + timedelta(days=1)
        for year in range(latest.year, latest.year - 5, -1):
            with suppress(ValueError):  # the 29th of February
                if (at := datetime.strptime(f"{year} {text}", f"%Y {layout}")) <= latest:
                    return at
        raise ValueError(text)

    def _meanings(self, at: datetime, zone: str | None) -> list[int]:
        if zone and zone[0] in "+-":
            return [int(at.replace(tzinfo=parse_zone(zone)).timestamp())]
        local = [at.replace(tzinfo=self.zone, fold=fold) for fold in (0, 1)]
        if zone:
            local = [each for each in local if each.astimezone(self.zone).tzname() == zone]
            if not local and zone in ZONE_HOURS:
                local = [at.replace(tzinfo=timezone(timedelta(hours=ZONE_HOURS[zone])))]
        return [int(each.timestamp()) for each in local]
