"""Text and numbers as cells of CSV: unchanged, or in a form that a spreadsheet does not alter.

A spreadsheet interprets a cell even if it is quoted. A leading apostrophe keeps it text.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

DIGITS_MAX: Final = 15
"""Significant digits that Excel and LibreOffice keep."""
_EXPONENT_MAX: Final = 307

_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*+)(?:\.([0-9]++))?(?:[eE]([+-]?[0-9]++))?")
_CONTROL: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_FORMULA: Final = re.compile(
    r"""
    [\t\r\n']                                       # may be dropped, and uncover a formula
    | \s*+ [-=+@－＝＋＠]
    | \s*+ \#(?:N/A|[A-Z/0]++[!?]) \s*+ \Z          # an error value
    """,
    re.VERBOSE,
)
_OTHER_NUMBER: Final = re.compile(
    r"""
    [\s$€£¥−]*+ (?:
        [0０]\d++ (?:[.,]\d*+)?                      # leading zeros
        | [\d.,]++ [eE] [+-]?\d++                   # an exponent, such as the hash 12e345
        | \([\d.,eE$€£¥]++\) | [\d.,]++ [+-]        # a sign as accountants write it
        | \d++ \s \d++/\d++                         # a fraction
        # Gnumeric would infer a decimal comma, and read the number 1.234 in that column as 1234.
        | [\d.]*+ , \d[\d.,]*+
        | \d{1,3} (?:\.\d{3}){2,}
    ) [\s$€£¥%]*+
    """,
    re.VERBOSE,
)
_MONTH: Final = (
    "(?:jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?|aug(?:ust)?"
    "|sep(?:t|tember)?|oct(?:ober)?|nov(?:ember)?|dec(?:ember)?)"
)
_GUESSED_DATE: Final = re.compile(
    rf"""
    \s*+ (?:
        \d\d? [-/.] \d\d? (?:[-/.] (?:\d\d?|\d{{4}}))?              # 3/4, 1.2.3, 1/2/2026
        | \d{{4}} [-/] \d\d? | \d\d? [-/] \d{{4}}                   # 2026-01
        | {_MONTH} [-/.\ ]? (?:\d\d?|\d{{4}})                       # SEPT2
        | \d\d? [-/.\ ]? {_MONTH} (?:[-/.\ ]? \d\d?)?               # 1-Mar
        | \d++ : \d                                                 # the ratio 3:1
    ) (?:\s++ \d\d?:[\d:.]++ (?:\s*+ [ap]m)?)? \s*+
    """,
    re.VERBOSE | re.IGNORECASE,
)
"""Text that becomes a date or time, of which the spreadsheet guesses a part or the order."""
_FORMATTED_NUMBER: Final = re.compile(r"[\d\s.,'’%()$€£¥+−-]++|\d++:\d\d")


class CellStyle(NamedTuple):
    """The functions that return a cell as it stands between the commas."""

    text: Callable[[str], str]
    number: Callable[[str], str]
    """For a number as JSON writes it."""
    value: Callable[[str], str]
    """For a record's whole value, which can be a number or text."""
    title: Callable[[str], str]


def quoted(text: str) -> str:
    """Quote a cell. All text is quoted, since readers guess a file's syntax from a part of it."""
    return '"' + text.replace('"', '""') + '"'


def _spreadsheet_number(text: str) -> str:
    """Leave a number with a fraction to be rounded, since sums skip text. Others may be ids."""
    if len(text) <= DIGITS_MAX and "e" not in text and "E" not in text:  # the usual case
        return text
    found = _NUMBER.fullmatch(text)
    is_kept = found and _is_in_range(found) and (_has_fraction(found) or _is_exact(found))
    return text if is_kept else quoted("'" + text)


def _spreadsheet_value(text: str) -> str:
    is_number = _NUMBER.fullmatch(text) and not text.isalnum()  # unlike the hash 12e345
    return _spreadsheet_number(text) if is_number else _spreadsheet_text(text)


def _spreadsheet_text(text: str) -> str:
    if text[:1].isalpha() and text.isprintable():  # the usual case
        return quoted("'" + text if _GUESSED_DATE.fullmatch(text) else text)
    if (found := _NUMBER.fullmatch(text)) and found[3] is None:
        return _spreadsheet_number(text) if _is_exact(found) else quoted("'" + text)
    if not text.isprintable():  # Gnumeric refuses a file with control characters
        text = _CONTROL.sub(_escaped, text)
    return quoted("'" + text if _would_be_altered(text) else text)


def _spreadsheet_title(text: str) -> str:
    """Keep a title on one line: Gnumeric guesses the separator from a file's second line."""
    return _spreadsheet_text(re.sub("[\r\n]", _escaped, text))


def _escaped(control: re.Match[str]) -> str:
    return f"\\u{ord(control[0]):04x}"


def _would_be_altered(text: str) -> bool:
    return bool(
        _FORMULA.match(text)
        or _OTHER_NUMBER.fullmatch(text)
        or _GUESSED_DATE.fullmatch(text)
        or _is_long_number(text)
    )


def _has_fraction(number: re.Match[str]) -> bool:
    """Return whether a match of `_NUMBER` has a digit other than 0 after its point."""
    return bool((number[2] or "").strip("0"))


def _is_exact(number: re.Match[str]) -> bool:
    """Return whether a spreadsheet keeps all digits of a match of `_NUMBER`."""
    whole, fraction, _ = number.groups("")
    return len((whole + fraction.rstrip("0")).lstrip("0")) <= DIGITS_MAX


def _is_in_range(number: re.Match[str]) -> bool:
    """Return whether a match of `_NUMBER` is neither too large nor too small for a spreadsheet."""
    whole, fraction, exponent = number.groups("")
    if len(exponent) > 5:
        return False
    zeros = len(fraction) - len(fraction.lstrip("0"))
    magnitude = int(exponent or 0) + (len(whole) - 1 if whole != "0" else -zeros - 1)
    return not (whole + fraction).strip("0") or abs(magnitude) <= _EXPONENT_MAX


def _is_long_number(text: str) -> bool:
    """Return whether some locale may read a text as a number that it must round."""
    if len(text) <= DIGITS_MAX or not _FORMATTED_NUMBER.fullmatch(text):
        return False
    return sum(map(str.isdigit, text)) > DIGITS_MAX


UNCHANGED: Final = CellStyle(quoted, str, quoted, quoted)
FOR_SPREADSHEETS: Final = CellStyle(
    _spreadsheet_text, _spreadsheet_number, _spreadsheet_value, _spreadsheet_title
)
