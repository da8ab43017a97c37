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
_ALTERED: Final = re.compile(
    r"""
    [\t\r\n']                                       # may be dropped, and uncover a formula
    | \s*+ (?:
        [-=+@－＝＋＠]                                # a formula
        | \#(?:N/A|[A-Z/0]++[!?]) \s*+ \Z           # an error value
        | 0[0-9]++ (?:[.,][0-9]*+)? \s*+ \Z         # leading zeros
        | [0-9.,]++ [eE] [+-]?[0-9]++ \s*+ \Z       # an exponent, such as the hash 12e345
        | [0-9]{1,2} (?:[-/.][0-9]{1,2}){1,2} \Z     # taken for a date, such as 3/4 or 1.2.3
    )
    """,
    re.VERBOSE,
)
_FORMATTED_NUMBER: Final = re.compile(r"[\d\s.,'’%()$€£¥+-]++")


class CellStyle(NamedTuple):
    """The functions that return a cell as it stands between the commas."""

    text: Callable[[str], str]
    number: Callable[[str], str]
    """For a number as JSON writes it."""


def quoted(text: str) -> str:
    """Quote a cell. All text is quoted, since readers guess a file's syntax from a part of it."""
    return '"' + text.replace('"', '""') + '"'


def _spreadsheet_number(text: str) -> str:
    if len(text) <= DIGITS_MAX and "e" not in text and "E" not in text:  # the usual case
        return text
    found = _NUMBER.fullmatch(text)
    return text if found and _is_exact(found) else quoted("'" + text)


def _spreadsheet_text(text: str) -> str:
    if text[:1].isalpha() and text.isprintable():  # the usual case
        return quoted(text)
    if (found := _NUMBER.fullmatch(text)) and found[3] is None:
        return _spreadsheet_number(text)
    if not text.isprintable():  # Gnumeric refuses a file with control characters
        text = _CONTROL.sub(lambda control: f"\\u{ord(control[0]):04x}", text)
    return quoted("'" + text if _ALTERED.match(text) or _is_long_number(text) else text)


def _is_exact(number: re.Match[str]) -> bool:
    """Return whether a spreadsheet keeps all digits of a match of `_NUMBER`."""
    whole, fraction, exponent = number.groups("")
    digits = (whole + fraction.rstrip("0")).lstrip("0")
    if len(digits) > DIGITS_MAX or len(exponent) > 5:
        return False
    zeros = len(fraction) - len(fraction.lstrip("0"))
    magnitude = int(exponent or 0) + (len(whole) - 1 if whole != "0" else -zeros - 1)
    return not digits or abs(magnitude) <= _EXPONENT_MAX


def _is_long_number(text: str) -> bool:
    """Return whether some locale may read a text as a number that it must round."""
    if len(text) <= DIGITS_MAX or not _FORMATTED_NUMBER.fullmatch(text):
        return False
    return sum(map(str.isdigit, text)) > DIGITS_MAX


UNCHANGED: Final = CellStyle(quoted, str)
FOR_SPREADSHEETS: Final = CellStyle(_spreadsheet_text, _spreadsheet_number)
