"""Parsing and formatting of sizes and durations such as `64MiB`, `1.5GB`, `7 days` and `1h30m`.

`Ki`, `Mi`, `Gi`, `Ti` are powers of 1024; `K`, `M`, `G`, `T` are powers of 1000; a `B` may follow.
Case does not matter, except for `M` in durations: some take it for minutes, others for months.
A number without a unit is bytes, or milliseconds.
"""

from __future__ import annotations

import re
from typing import Final

KiB: Final = 1024
MiB: Final = 1024 * KiB
GiB: Final = 1024 * MiB

SIZES: Final = {"": 1, "b": 1, "byte": 1, "bytes": 1} | {
    letter + end: base**power
    for power, letter in enumerate("kmgt", 1)
    for base, ends in ((1000, ("", "b")), (1024, ("i", "ib")))
    for end in ends
}
DURATIONS: Final = {
    name: ms
    for ms, names in (
        (1, ("", "ms", "msec", "millisecond", "milliseconds")),
        (1000, ("s", "sec", "secs", "second", "seconds")),
        (60_000, ("m", "min", "mins", "minute", "minutes")),
        (3_600_000, ("h", "hr", "hrs", "hour", "hours")),
        (86_400_000, ("d", "day", "days")),
        (7 * 86_400_000, ("w", "week", "weeks")),
    )
    for name in names
}
_DURATION: Final = "a duration such as 500ms, 30s, 1h30m or 7 days"
_NUMBER_MAX: Final = 2**63 - 1
_PART: Final = re.compile(
    r"([0-9]{1,19})(?:\.([0-9]{1,19}))? ?([a-z]*) ?", re.ASCII | re.IGNORECASE
)
_ISO: Final = re.compile(r"P((?:[0-9.]+[YMWD])*)(?:T((?:[0-9.]+[HMS])+))?", re.ASCII)
_LOOKALIKES: Final = {0xFF01 + n: 0x21 + n for n in range(94)} | {0x2212: "-"}
"""Translation to ASCII of full-width letters and digits, and of the typographic minus."""


def quote_short(text: str) -> str:
    """Quote `text` for a message, cut to 60 characters."""
    return repr(text if len(text) <= 60 else f"{text[:59]}…")


def normalize_text(text: str) -> str:
    """Normalize `text`: full-width characters and minus signs to ASCII, whitespace to one space.

    Raises ValueError above 100 characters: no size, duration or time is that long.
    """
    if len(text) > 100:
        raise ValueError(f"{quote_short(text)} is too long")
    return " ".join((text if text.isascii() else text.translate(_LOOKALIKES)).split())


def parse_size(text: str) -> int:
    """Return the bytes that `text` means; raises ValueError with the expected format."""
    return _sum_parts(text, normalize_text(text), SIZES, "a size such as 4096, 64MiB or 1.5GB")


def parse_duration_ms(text: str) -> int:
    """Return the milliseconds that `text` means; raises ValueError with the expected format."""
    short = normalize_text(text)
    iso = _ISO.fullmatch(short)
    if iso is not None:
        short = iso[1] + (iso[2] or "").lower()  # an M means months before the T, minutes after it
    if re.search("[0-9] ?M($|[^A-Za-z])", short):
        raise ValueError(f"{quote_short(text)} may be minutes or months: write min, or days")
    if re.search("[0-9] ?(mo|mon|months?|y|yrs?|years?)$", short, re.IGNORECASE):
        raise ValueError(f"{quote_short(text)}: months and years vary in length: write days")
    return _sum_parts(text, short, DURATIONS, _DURATION)


def parse_span_ms(text: str) -> int:
    """Return the milliseconds of a duration above 0 that has a unit; raises ValueError."""
    if re.fullmatch("[0-9.]+", normalize_text(text)):
        raise ValueError(
            f"{quote_short(text)} has no unit: write {text}ms, {text}s, {text}min or {text}d"
        )
    duration_ms = parse_duration_ms(text)
    if duration_ms <= 0:
        raise ValueError(f"{quote_short(text)} must be greater than 0")
    return duration_ms


def check_not_months(text: str) -> None:
    """Raise ValueError for an age such as `12m` or `-12m`, whose writer may mean months."""
    if found := re.fullmatch("-? ?([0-9.]+) ?m(?: ago)?", normalize_text(text)):
        raise ValueError(
            f"{quote_short(text)} may be minutes or months: write {found[1]}min, or days"
        )


def parse_period_ms(text: str) -> int:
    """Parse a positive duration into ms; a bare integer is accepted as ms from 60000 on."""
    if (
        re.fullmatch("[0-9]{1,19}", normalize_text(text))
        and int(normalize_text(text)) >= DURATIONS["min"]
    ):
        return parse_duration_ms(text)
    return parse_span_ms(text)


def parse_count(text: str) -> int:
    """Return a plain whole number; raises ValueError with the expected format."""
    if not re.fullmatch("-?[0-9]{1,19}", normalize_text(text), re.ASCII):
        raise ValueError(f"{quote_short(text)} is not a whole number")
    return int(normalize_text(text))


def _sum_parts(text: str, short: str, units: dict[str, int], wanted: str) -> int:
    """Return the sum of parts such as `1h` and `30m`, whose units must descend.

    The sum is rounded to a whole number, but never to 0. `short` is `normalize_text(text)`.
    """
    if re.search("[0-9],[0-9]", short):
        raise ValueError(
            f"{quote_short(text)} has a comma: write 1.5 with a decimal point, 1500 without a"
            f" separator"
        )
    number = short.removeprefix("-")
    parts = _PART.findall(number)
    sizes = [units.get(unit.lower(), 0) for _, _, unit in parts]
    # A fraction without a unit is refused: it is half a byte, or the unit was forgotten.
    is_bare = any(not unit and (fraction or len(parts) > 1) for _, fraction, unit in parts)
    is_whole = bool(parts) and not _PART.sub("", number)
    if not is_whole or is_bare or 0 in sizes or sizes != sorted(set(sizes), reverse=True):
        raise ValueError(f"{quote_short(text)} is not {wanted}")
    total = 0
    for (whole, fraction, _), size in zip(parts, sizes, strict=True):
        scale = 10 ** len(fraction)
        scaled = int(whole + fraction) * size
        # Integer arithmetic, rounding half up: a float would lose digits of a large size.
        total += (2 * scaled + scale) // (2 * scale) or (1 if scaled else 0)
    if total > _NUMBER_MAX:
        raise ValueError(f"{quote_short(text)} is too large")
    return total if short == number else -total


def size_text(count: int) -> str:
    """Format a size in bytes exactly, in the largest unit that divides it: `64MiB`."""
    return _format_with_unit(count, {"TiB": 1024 * GiB, "GiB": GiB, "MiB": MiB, "KiB": KiB}, "")


def duration_text(ms: int) -> str:
    """Format a duration in ms exactly, in the largest unit that divides it: `7d`."""
    return _format_with_unit(ms, {"d": 86_400_000, "h": 3_600_000, "s": 1000}, "ms")


def _format_with_unit(number: int, units: dict[str, int], smallest: str) -> str:
    for name, unit in units.items():
        if number >= unit and number % unit == 0:
            return f"{number // unit}{name}"
    return f"{number}{smallest}" if number > 0 else str(number)


def count_text(count: int, noun: str) -> str:
    """Return the count with a regular noun: `1 record`, `2 records`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def approx_size(size: int) -> str:
    """Format a size in bytes, rounded: `3.2 GiB`."""
    for unit, one in (("TiB", 1024 * GiB), ("GiB", GiB), ("MiB", MiB), ("KiB", KiB)):
        if abs(size) >= one:
            return f"{_rounded_number(size / one)} {unit}"
    return f"{size} bytes"


def approx_duration(duration_ms: int) -> str:
    """Format a duration in ms, rounded: `7 days`, `90 min`, `2.5 s`."""
    for unit, one, until in (("ms", 1, 1000), ("s", 1000, 120), ("min", 60_000, 120)):
        if abs(duration_ms) < until * one:
            return f"{_rounded_number(duration_ms / one)} {unit}"
    hours = duration_ms / 3_600_000
    return (
        f"{_rounded_number(hours)} hours"
        if abs(hours) < 48
        else f"{_rounded_number(hours / 24)} days"
    )


def _rounded_number(number: float) -> str:
    """Format a number with three significant digits, or as an integer if it has more digits."""
    return f"{number:.3g}" if abs(number) < 999.5 else f"{number:.0f}"
