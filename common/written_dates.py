"""Dates as people and spreadsheets write them, rewritten as ISO 8601.

    31 Jan 2026, 31-Jan-26, January 31st, 2026      with the month's English name, in any locale
    2026/1/31, 31.01.2026                           with the year first; with dots, the day first
    1/31/2026, 31/01/26                             only in a given order

A weekday may precede the date. A time of day may follow it, with AM or PM and a zone.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import date
from functools import cache, lru_cache
from typing import Final, Literal, TypeAlias, get_args

DateOrder: TypeAlias = Literal["dmy", "mdy", "ymd"]
"""The order of day, month and year in a date of three numbers."""

_ORDERS: Final = get_args(DateOrder)
_MONTH_NAMES: Final = (
    "january february march april may june july august september october november december"
)
_MONTHS: Final = {
    spelling: number
    for number, name in enumerate(_MONTH_NAMES.split(), 1)
    for spelling in (name, name[:3])
} | {"sept": 9}
_PIVOT_YEAR: Final = 69
"""Two-digit years from this one on are in the 20th century, as in POSIX."""

_WEEKDAY: Final = r"(?:(?:mon|tues?|wed(?:nes)?|thu(?:rs?)?|fri|sat(?:ur)?|sun)(?:day)?\.?,? )?"
_DAY: Final = r"(?P<day>\d\d?)(?:st|nd|rd|th)?"
_MONTH: Final = r"(?P<month>[a-z]{3,9})\.?"
_YEAR: Final = r"(?P<year>\d{4})"
_TIME: Final = r"(?:(?:,? at |,? |[T ]+|(?<=\d{4}):)(?P<time>\d.*))?"
_UNAMBIGUOUS: Final = (
    rf"{_YEAR}(?P<mark>[-/.])(?P<month>\d\d?)(?P=mark)(?P<day>\d\d?){_TIME}",
    rf"(?P<day>\d\d?)\. ?(?P<month>\d\d?)\. ?{_YEAR}{_TIME}",
    rf"{_DAY}(?:[-/. ]|\. | of )?{_MONTH}(?:[-/ ]|, )?(?P<year>\d{{4}}|\d\d){_TIME}",
    rf"{_MONTH}[-/ ]?{_DAY}(?:[-/, ]|, ){_YEAR}{_TIME}",
    rf"{_YEAR}[-/. ]{_MONTH}[-/ ]?{_DAY}{_TIME}",
    rf"{_MONTH} {_DAY} (?P<time>\d\d?:.*) {_YEAR}",  # as `date` prints it
)
_NUMBERS: Final = (
    rf"{_WEEKDAY}(?P<first>\d\d?)(?P<mark>[-/.]) ?(?P<second>\d\d?)(?P=mark) ?"
    rf"(?P<third>\d{{4}}|\d\d?){_TIME}"
)
_AROUND_NAME: Final = (
    rf"(?P<first>\d\d?)(?:[-/. ]|\. )?{_MONTH}(?:[-/ ]|, )?(?P<third>\d\d?){_TIME}"
)
_CLOCK: Final = (
    r"(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:[.,]\d+)?)?)?"
    r"(?: ?(?P<half>[ap])\.? ?m\.?)?(?P<zone>.*)"
)


def to_iso(text: str) -> str | None:
    """Rewrite a date whose form has one meaning; return None for other text.

    `text` has single spaces. Its zone is kept as it is, for the parser of the result to check.
    """
    found = _match_unambiguous(text)
    return None if found is None else _iso_text(*found.group("year", "month", "day", "time"))


def why_no_such_day(text: str) -> str | None:
    """Return the length of the month, in words, if a date for `to_iso` has a day outside of it."""
    found = _match_unambiguous(text)
    if found is None:
        return None
    first_day = _iso_day(found["year"], found["month"], "1")
    if first_day is None:
        return None
    from calendar import monthrange  # here, to keep it out of every command's start

    start = date.fromisoformat(first_day)
    _, days = monthrange(start.year, start.month)
    if 1 <= int(found["day"]) <= days:
        return None
    month = _MONTH_NAMES.split()[start.month - 1].capitalize()
    return f"{month} {start.year} has {days} days"


def is_dotted(text: str) -> bool:
    """Return whether a date of three numbers has dots between them."""
    found = _compiled(_NUMBERS).fullmatch(text)
    return found is not None and found["mark"] == "."


def has_long_year(text: str) -> bool:
    """Return whether a date of three numbers ends with a year of four digits."""
    found = _compiled(_NUMBERS).fullmatch(text)
    return found is not None and len(found["third"]) == 4


def named_readings(text: str) -> dict[DateOrder, str]:
    """Like `readings`, for a month's name between two short numbers, as in 26-Jan-15."""
    found = _compiled(_WEEKDAY + _AROUND_NAME).fullmatch(text)
    if found is None:
        return {}
    first, month, third, time = found.group("first", "month", "third", "time")
    rewritten: dict[DateOrder, str | None] = {
        "dmy": _iso_text(third, month, first, time),
        "ymd": _iso_text(first, month, third, time),
    }
    return {order: iso for order, iso in rewritten.items() if iso is not None}


def readings(text: str, orders: Iterable[DateOrder] = _ORDERS) -> dict[DateOrder, str]:
    """Rewrite a date of three numbers in each of the `orders` in which it is valid.

    The result is empty for other text, also for a date that begins with a year of four digits.
    """
    found = _compiled(_NUMBERS).fullmatch(text)
    if found is None:
        return {}
    first, second, third, time = found.group("first", "second", "third", "time")
    days = {"dmy": (third, second, first), "mdy": (third, first, second)}
    if len(third) < 4:
        days["ymd"] = first, second, third
    return {
        order: iso for order in orders if order in days and (iso := _iso_text(*days[order], time))
    }


def hour_of_day(hour: int, half: str) -> int:
    """Return the hour from 0 to 23 for one from 1 to 12; `half` is the A of AM or the P of PM."""
    return hour % 12 + (12 if half.lower() == "p" else 0)


@cache
def _compiled(pattern: str) -> re.Pattern[str]:
    """Compile on first use, to keep that out of every command's start."""
    return re.compile(pattern, re.ASCII | re.IGNORECASE)


@cache
def _unambiguous_patterns() -> list[re.Pattern[str]]:
    return [_compiled(_WEEKDAY + pattern) for pattern in _UNAMBIGUOUS]


def _match_unambiguous(text: str) -> re.Match[str] | None:
    for pattern in _unambiguous_patterns():
        if found := pattern.fullmatch(text):
            return found
    return None


def _iso_text(year: str, month: str, day: str, time: str | None) -> str | None:
    """Return None unless the parts make a date and a time of day."""
    day_text = _iso_day(year, month, day)
    if day_text is None or time is None:
        return day_text
    clock = _iso_clock(time)
    return None if clock is None else f"{day_text} {clock}"


@lru_cache(maxsize=1024)  # the rows of a table mostly share their days
def _iso_day(year: str, month: str, day: str) -> str | None:
    """Return None unless the parts make a date."""
    if len(year) == 2:
        year = f"{19 if int(year) >= _PIVOT_YEAR else 20}{year}"
    elif len(year) != 4:
        return None
    month_number = int(month) if month.isdigit() else _MONTHS.get(month.lower(), 0)
    try:
        return date(int(year), month_number, int(day)).isoformat()
    except ValueError:
        return None


def _iso_clock(time: str) -> str | None:
    """Rewrite a time of day for a clock of 24 hours; return None if it is none."""
    found = _compiled(_CLOCK).fullmatch(time)
    if found is None or not (found["rest"] or found["half"]):
        return None
    hour = int(found["hour"])
    if found["half"]:
        if not 1 <= hour <= 12:
            return None
        hour = hour_of_day(hour, found["half"])
    return f"{hour:02}{found['rest'] or ':00'}{found['zone']}"
