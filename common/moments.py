"""Parsing and formatting of points in time, represented as milliseconds since the Unix epoch.

    1769860800000, 2026-01-31T12:00:00Z     as records have them; ISO 8601
    @1769860800                             seconds since the epoch, as `date +%s` prints them
    -10m, 10 minutes ago, now               the same in every time zone
    09:00, yesterday, yesterday 09:00       with a time zone, as in 09:00Z, or in local time
    31 Jan 2026 13:00Z, 31.01.2026          likewise; see `written_dates`

Nothing is guessed: 01/02/2026 is a day in January to some and in February to others.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from enum import IntEnum
from functools import cache
from math import ceil
from typing import Final

from .platforms import to_local_time
from .units import normalize_text, parse_span_ms, quote_short
from .written_dates import hour_of_day, to_iso, why_no_such_day

END_MS: Final = 2**63 - 1
"""A timestamp later than any record's, in ms."""
ALL_TIMES: Final = range(-(2**63), 2**63)
"""The timestamps that a record can have."""
SECONDS_END: Final = 10**10
"""Timestamps below this may be seconds mistaken for ms: it is 2286 in seconds, April 1970 in ms."""
NOT_BEFORE: Final = "cute-not-before"
"""The header that delays a job: workers get the record only from this time on (see `due_ms`)."""
YEAR_10000_MS: Final = 253_402_300_800_000
_YEAR_MS: Final = 365 * 86_400_000

_ISO: Final = "2026-01-31T12:00:00Z"
_ZONED: Final = f"write {_ISO}, or an offset such as +01:00"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_EXAMPLES: Final = f"{_ISO} (as `date -Is` prints), yesterday 09:00Z or -10m"
_NUMBER: Final = re.compile("[0-9]{1,19}|@[0-9]{1,11}")
_BEFORE: Final = re.compile("- ?([0-9].*)|([0-9].*) ago", re.IGNORECASE)
_ON_DAY: Final = re.compile("(?:(yesterday|today) ?)?([0-9]{1,2}:.*)?", re.IGNORECASE)
_MICROSECOND: Final = timedelta(microseconds=1)
_MILLISECOND: Final = timedelta(milliseconds=1)
_RFC_3339: Final = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:?\d\d)", re.ASCII
)
_ZONELESS: Final = re.compile(r"[0-9/.-]+(?:[T ][0-9:.]+)?")
"""A date and time of only numbers, which needs no rewriting for `fromisoformat`."""
_SINCE_EPOCH: Final = re.compile(r"([1-9]\d{9}(?:\d{3}){0,3})(?:\.(\d*))?", re.ASCII)
"""Seconds, ms, µs or ns from 2001 to 2286: the number of digits tells the unit."""
_EXPONENT: Final = re.compile(r"\d{1,20}(?:\.\d{1,30})?[eE]\+?\d\d?", re.ASCII)
_CLOCK_AND_ZONE: Final = (
    r"(?P<clock>\d\d(?::?\d\d){1,2}(?:[.,]\d+)?) ?"
    r"(?:Z|UTC|GMT|(?:UTC|GMT)?(?P<offset>[+-]\d\d(?::?\d\d)?)"
    r"(?: [A-Z]{3,5}| ?[(\[].*[)\]])?)"  # the zone's name may follow
)
_DATES: Final = (
    r"(?P<year>\d{4})[-/]?(?P<month>\d\d)[-/]?(?P<day>\d\d)[T ]",
    r"(?:[A-Z]{3},? )?(?P<day>\d\d?)[-/ ](?P<month>[A-Z]{3})[-/ ](?P<year>\d{4})[: ]",
    r"(?:[A-Z]{3},? )?(?P<month>[A-Z]{3}) (?P<day>\d\d?),? (?P<year>\d{4}) ",
)
_SKIPPED_HALF: Final = (
    r"(?P<hour>0[1-9]|1[0-2])(?P<rest>:?\d\d:?\d\d[.,]\d{6,}) ?(?P<half>[ap])\.? ?m\.?"
    r"(?=(?:UTC|GMT|[ .].*)?[+-])"  # the offset may follow a name, but AMT is a name itself
)
"""AM or PM between microseconds and a zone, where `fromisoformat` skips any text."""
_MONTHS: Final = "jan feb mar apr may jun jul aug sep oct nov dec"


class LocalTimeMode(IntEnum):
    """Which time formats are interpreted in the local time zone when they specify no zone."""

    NONE = 0
    WORDS = 1
    """Only forms like `yesterday` and `09:00`; ISO dates without a zone are often meant as UTC."""
    ALL = 2


def parse_position(text: str, local: LocalTimeMode = LocalTimeMode.NONE) -> int:
    """Return the ms since the epoch of a point in time, or of a stream's `start` or `end`."""
    ends = {"start": 0, "earliest": 0, "end": END_MS, "latest": END_MS}
    word = text.strip().lower()
    return ends[word] if word in ends else parse_moment(text, local)


def parse_moment(text: str, local: LocalTimeMode = LocalTimeMode.NONE, age_ms: int = 0) -> int:
    """Return the ms since the epoch that `text` means, at least 0. Raises ValueError.

    A relative time gets the meaning that it had `age_ms` ago.
    """
    short = normalize_text(text)
    if _NUMBER.fullmatch(short):
        ms = int(short[1:]) * 1000 if short[0] == "@" else int(short)
        if ms >= YEAR_10000_MS:
            raise ValueError(
                f"{quote_short(text)} is after the year 9999: expected ms since the epoch"
            )
        return ms
    before = _BEFORE.fullmatch(short)
    if before is not None or short.lower() == "now":
        ago_ms = parse_span_ms(before[1] or before[2]) if before is not None else 0
        return max(0, to_ms(datetime.now(UTC)) - age_ms - ago_ms)
    if _is_duration(short):
        raise ValueError(f"{quote_short(text)} is a duration: add a minus, as in -{short}")
    return max(0, to_ms(_parse_date_or_time(text, short, local, age_ms)))


def timestamp_us(text: str) -> int | None:
    """Return the µs since the epoch of a timestamp as programs write it; None for other text.

    That is a date and time with a zone, as in ISO 8601, HTTP or an access log; or a number of
    seconds, ms, µs or ns. This runs for every line, so the usual forms come first.
    """
    if not _RFC_3339.fullmatch(text):
        text = text.strip()
        if _EXPONENT.fullmatch(text):
            from decimal import Decimal  # here, to keep it out of every command's start

            text = f"{Decimal(text):f}"
        if number := _SINCE_EPOCH.fullmatch(text):
            return int((number[1] + (number[2] or ""))[:16].ljust(16, "0"))
        if not (text := _as_iso(text[:100])):
            return None
    try:
        return (datetime.fromisoformat(text) - _EPOCH) // _MICROSECOND
    except ValueError:
        return None


def _as_iso(text: str) -> str:
    """Rewrite a date and time with a zone as ISO 8601; return "" for other text."""
    for pattern in _timestamp_patterns():
        if found := pattern.fullmatch(text):
            month = found["month"]
            if month.isalpha():
                month = f"{_MONTHS.find(month.lower()) // 4 + 1:02}"
            day, zone = found["day"].zfill(2), found["offset"] or "Z"
            return f"{found['year']}-{month}-{day}T{found['clock']}{zone}"
    return ""


@cache
def _timestamp_patterns() -> list[re.Pattern[str]]:
    return [re.compile(date + _CLOCK_AND_ZONE, re.ASCII | re.IGNORECASE) for date in _DATES]


def is_relative(text: str) -> bool:
    """Return whether `text` is a duration, or a time whose meaning depends on when it is read."""
    short = normalize_text(text)
    is_named = short.lower() == "now" or (short and _ON_DAY.fullmatch(short))
    return bool(
        is_named or _BEFORE.fullmatch(short) or (not short.isdigit() and _is_duration(short))
    )


def _is_duration(text: str) -> bool:
    if ":" in text or not text[-1:].isalpha():  # true of most dates, and much cheaper
        return False
    try:
        return parse_span_ms(text) > 0
    except ValueError:
        return False


def moment_ms(
    name: str, value: object, parse: Callable[[str, LocalTimeMode], int] = parse_moment
) -> int:
    """Convert `value` (ms, datetime or text) to ms since the epoch.

    `name` is the argument's name in error messages. Raises TypeError, ValueError.
    """
    if isinstance(value, datetime):
        if value.tzinfo is None:
            raise ValueError(
                f"{name}: {value!r} has no time zone: use datetime.now(UTC), or .astimezone()"
            )
        return to_ms(value)
    if isinstance(value, str):
        try:
            return parse(value, LocalTimeMode.WORDS)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
    if not isinstance(value, int) or isinstance(value, bool):
        wanted = "expected ms as int, a datetime or a str"
        raise TypeError(f"{name}: {wanted}, got {type(value).__name__}")
    return int(value)


def is_not_before(name: str) -> bool:
    """Return whether a header's name is NOT_BEFORE, in any case, and with `_` or `-`."""
    return name.lower().replace("_", "-") == NOT_BEFORE


def due_header(headers: Mapping[str, object]) -> str | None:
    """Return the key in `headers` that is a spelling of NOT_BEFORE, or None."""
    return NOT_BEFORE if NOT_BEFORE in headers else next(filter(is_not_before, headers), None)


def due_ms(text: object) -> int:
    """Return the ms since the epoch of a time that is stored as text. Raises ValueError.

    Only ms and ISO 8601 with a zone are accepted: a relative time would move with every read. An
    empty text is 0. A fraction is rounded up; as `time.time()` writes it, it counts seconds.
    """
    if not isinstance(text, str):
        raise ValueError(f"expected a string, got {text!r}")
    if not text.strip():
        return 0
    if re.fullmatch("-?[0-9]{1,19}", text, re.ASCII):
        ms = int(text)
    elif re.fullmatch(r"-?[0-9]{1,19}\.[0-9]{0,30}", text, re.ASCII):
        number = float(text)
        ms = ceil(number * 1000 if looks_like_seconds(int(number)) else number)
    elif (moment := _from_iso(normalize_text(text))) is None:
        raise _invalid_time(text, f"{_ISO} or ms since the epoch")
    elif moment.tzinfo is not None:
        ms = to_ms(moment)
    else:
        raise ValueError(f"{quote_short(text)} has no time zone: {_ZONED}")
    if is_ambiguous_number(ms):
        raise ValueError(f"{quote_short(text)} is {moment_text(ms)}: expected ms since the epoch")
    return max(0, ms)


def to_ms(moment: datetime) -> int:
    """Return the whole milliseconds from the epoch to `moment`, which has a time zone."""
    return (moment - _EPOCH) // _MILLISECOND


def moment_text(ms: int, *, exact: bool = False) -> str:
    """Return a point in time in this process's zone, to the second: `2026-01-31 13:00:00+01:00`.

    With `exact`, milliseconds are included unless they are 0.
    """
    try:
        moment = to_local_time(_EPOCH + timedelta(milliseconds=ms))
    except OverflowError:
        return f"{ms} ms"  # after the year 9999
    return moment.isoformat(" ", "milliseconds" if exact and ms % 1000 else "seconds")


def looks_like_seconds(ms: int) -> bool:
    """Return whether `ms` is early in 1970 but, read as seconds, a time from 2001 to 2286."""
    return 10**9 <= ms < SECONDS_END


def is_recent(ms: int) -> bool:
    """Return whether `ms` is a time from 20 years ago to one year ahead.

    The range is narrow, so that 10**12, 2**40 and 2**62, which programs use for "no end", fall
    outside.
    """
    return -20 * _YEAR_MS < ms - to_ms(datetime.now(UTC)) < _YEAR_MS


def is_time_not_offset(end: int, start: int | None) -> bool:
    """Return whether `end`, given as an offset, is evidently a recent timestamp in ms."""
    return end > 10**12 and (start or 0) < end // 2 and is_recent(end)


def is_ambiguous_number(ms: int) -> bool:
    """Return whether `ms` looks like seconds or microseconds: early in 1970, or after 9999."""
    return looks_like_seconds(ms) or ms >= YEAR_10000_MS


def _parse_date_or_time(text: str, short: str, local: LocalTimeMode, age_ms: int) -> datetime:
    """Parse a date or a time of day into an aware datetime; `short` is `normalize_text(text)`."""
    on_day = _ON_DAY.fullmatch(short) if short else None
    try:
        moment = (
            _parse_date(short, text)
            if on_day is None
            else _time_on_day(text, age_ms, *on_day.groups())
        )
        if moment.tzinfo is not None:
            return moment
        if local is LocalTimeMode.ALL or (local is LocalTimeMode.WORDS and on_day is not None):
            return _in_local_zone(text, moment, is_day=on_day is not None and on_day[2] is None)
    except OverflowError as error:
        raise ValueError(f"{quote_short(text)} is outside of the years 1 to 9999") from error
    if on_day is not None:
        zoned = f"{short}Z" if on_day[2] else f"{short} 00:00Z"
        raise ValueError(
            f"{quote_short(text)} has no time zone: write {zoned}, or an offset such as +01:00"
        )
    raise ValueError(f"{quote_short(text)} has no time zone: {_ZONED}")


def _parse_date(short: str, text: str) -> datetime:
    """Parse ISO 8601, or else a date as people write it. Raises ValueError."""
    if moment := _from_iso(short):
        return moment
    if iso := to_iso(short):
        if (us := timestamp_us(iso)) is not None:  # it knows more spellings of zones
            return _EPOCH + us * _MICROSECOND
        if moment := _from_iso(iso):
            return moment
    elif reason := why_no_such_day(short):
        raise ValueError(
            f"{quote_short(text)} is not a valid time: the day does not exist, since {reason}"
        )
    raise _invalid_time(text)


def _time_on_day(text: str, age_ms: int, day: str | None, clock: str | None) -> datetime:
    if (moment := _from_iso(f"2000-01-01 {(clock or '0:00').zfill(5)}")) is None:
        raise _invalid_time(text)
    back = timedelta(days=1 if (day or "").lower() == "yesterday" else 0, milliseconds=age_ms)
    return datetime.combine((datetime.now(moment.tzinfo) - back).date(), moment.timetz())


def _from_iso(text: str) -> datetime | None:
    """Parse ISO 8601; return None for other text.

    The zone may be `UTC`, or have lost its plus in a URL.
    """
    if not text[:4].isdigit():
        return None
    if not _ZONELESS.fullmatch(text):
        text = re.sub(" ?(UTC|GMT|Z)$", "+00:00", text, flags=re.IGNORECASE)
        text = re.sub(_SKIPPED_HALF, _with_24_hours, text, flags=re.IGNORECASE)
        text = re.sub("(:[0-9.,]+) ([0-9]{2}:?[0-9]{2})$", r"\1+\2", text)
        text = re.sub("(:[0-9.,]+) (?=[+-])", r"\1", text)
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        return None


def _invalid_time(text: str, examples: str = _EXAMPLES) -> ValueError:
    return ValueError(f"{quote_short(text)} is not a valid time: expected one such as {examples}")


def _with_24_hours(clock: re.Match[str]) -> str:
    return f"{hour_of_day(int(clock['hour']), clock['half']):02}{clock['rest']}"


def _in_local_zone(text: str, moment: datetime, *, is_day: bool) -> datetime:
    """Return `moment` in this process's zone; refuse an hour that clocks repeat or skip."""
    first, second = to_local_time(moment), to_local_time(moment.replace(fold=1))
    if first != second and not is_day:
        either = f"{first.isoformat()} or {second.isoformat()}"
        raise ValueError(
            f"{quote_short(text)} is ambiguous because the clocks change then: write {either}"
        )
    return first
