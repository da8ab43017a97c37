"""The layout of a CSV file: its separator, and the line of its header.

Where the file allows several layouts, it is refused, and the error names the option that decides.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable
from io import StringIO
from typing import IO, Final, NamedTuple

from . import CHUNK_BYTES
from .columns import has_value
from .titles import (
    Title,
    can_be_data,
    find_header_below_groups,
    find_second_header,
    find_title,
    has_numbered_columns,
    lacks_header,
)

BYTE_ORDER_MARK: Final = "\ufeff"
"""In files that were joined, it stands before each one's first line."""
_SEPARATORS: Final = ",;\t|"
_NAME: Final = r'(?:(?:"[^"]*+")++|\w[\w .()/%€&$#-]*)?'
_HEADING: Final = re.compile(rf"(?=[\w\"]){_NAME}([{_SEPARATORS}]){_NAME}(?:\1{_NAME})*")
FOR_EXCEL: Final = re.compile(r'"?sep=(.)"?[\r\n]*')
"""Matches the `sep=` line with which Excel declares the separator before the CSV header."""
_QUOTED_CELL: Final = re.compile(rf'(?<![^{_SEPARATORS}\r\n ])"[^"]*+(?>""[^"]*+)*+"')
_TAB_AS_PADDING: Final = re.compile(r"[,;|] *\t|\t *[,;|]")
_LINE: Final = re.compile(r"[^\r\n]+")


class InvalidRows(Exception):
    """The input is neither valid CSV nor valid JSON; the text says where."""


class LayoutOptions(NamedTuple):
    """The parts of the layout that the user has named."""

    separator: str | None = None
    header_line: int | None = None
    """Counts from 1."""


NO_OPTIONS: Final = LayoutOptions()


class Layout(NamedTuple):
    separator: str
    is_spaced: bool
    """True if a space follows each separator of the header."""
    skipped: int
    """Number of lines that are not part of the table: `sep=`, and a title."""
    has_title: bool
    """True if those lines have other text than `sep=`."""
    header_can_be_data: bool
    """True if a row that equals the header need not be the header of another file."""


def checked_separator(text: str) -> str:
    """Return the character that `--separator` names. Raises ValueError."""
    separator = "\t" if text == r"\t" else text
    if len(separator) != 1 or separator in '"\r\n':
        raise ValueError(rf"expected one character, such as ';' or '\t', got {text!r}")
    return separator


def columns_in(line: bytes) -> list[str]:
    """Return the column names if the line looks like a CSV header, else an empty list."""
    found = _HEADING.fullmatch(line.decode(errors="ignore").strip("\r"))
    return next(csv.reader([found[0]], delimiter=found[1])) if found else []


def read_layout(
    text: IO[str], options: LayoutOptions, note: Callable[[str], None], *, as_records: bool
) -> Layout:
    """Return the layout, judging by the beginning; leave `text` at its start. Raises InvalidRows.

    With `as_records`, a column of values identifies the header.
    """
    named, skipped = options.separator, 0
    lines = enumerate(iter(lambda: text.readline(CHUNK_BYTES), ""), 1)
    number, first = next((each for each in lines if each[1].strip("\r\n")), (0, ""))
    if declared := FOR_EXCEL.fullmatch(first):
        named, skipped = named or declared[1], number
    if options.header_line is not None:
        skipped = options.header_line - 1
    sample = _read_sample(text, skipped)
    if options.header_line is not None and not (sample and sample[0].strip()):
        raise InvalidRows(f"--header-line: line {options.header_line} is empty or missing")
    if not named and _is_tsv(sample):
        named = "\t"
    separator = named or _most_frequent(_first_line(sample) or first)
    is_known = options.header_line is not None or (
        as_records and _begins_with_values(sample, separator)
    )
    others = "" if named else _SEPARATORS.replace(separator, "")
    if not is_known and (title := find_title(sample, separator, others, as_records=as_records)):
        _report_title(title, sample, skipped, note)
        if title.is_certain:
            separator, skipped = title.separator, skipped + title.line_count
            del sample[: title.line_count]
    if not named:
        separator = _choose_separator(sample, as_records) or separator
    if not is_known:
        _check_header(sample, separator, skipped, note)
    if (index := find_second_header(sample, separator)) is not None:
        number = skipped + index + 1
        note(f"line {number} looks like a second header or units, and becomes a record")
    return Layout(
        separator,
        is_spaced=_is_spaced(_first_line(sample), separator),
        skipped=skipped,
        has_title=_has_title(text, skipped),
        header_can_be_data=can_be_data(sample, separator),
    )


def _has_title(text: IO[str], skipped: int) -> bool:
    """Return whether the skipped lines have text beside `sep=`; leave `text` at its start."""
    lines = (text.readline(CHUNK_BYTES) for _ in range(skipped))
    found = any(
        line.strip(f"{_SEPARATORS} \r\n") and not FOR_EXCEL.fullmatch(line) for line in lines
    )
    text.seek(0)
    return found


def _read_sample(text: IO[str], skipped: int) -> list[str]:
    """Return the first lines after those that are skipped; leave `text` at its start."""
    text.seek(0)
    for _ in range(skipped):
        if not text.readline(CHUNK_BYTES):
            break
    beginning = text.read(CHUNK_BYTES)
    text.seek(0)
    unmarked = (line.lstrip(BYTE_ORDER_MARK) for line in StringIO(beginning, newline=""))
    lines = ["\n" if FOR_EXCEL.fullmatch(line) else line for line in unmarked]
    return lines[:-1] if len(beginning) == CHUNK_BYTES and lines[1:] else lines  # it may be cut


def _first_index(lines: list[str]) -> int:
    return next((index for index, line in enumerate(lines) if line.strip("\r\n")), 0)


def _first_line(lines: list[str]) -> str:
    return lines[_first_index(lines)] if lines else ""


def _most_frequent(line: str) -> str:
    return max(_SEPARATORS, key=_unquoted(line).count)


def _is_tsv(table: list[str]) -> bool:
    """Return whether the header and most rows have tabs, which are hardly ever part of a name."""
    header, *rows = _LINE.findall(_unquoted("".join(table))) or [""]
    if "\t" not in header.rstrip() or _TAB_AS_PADDING.search(header):
        return False
    return sum("\t" in row for row in rows) * 2 > len(rows) or not rows


def _choose_separator(table: list[str], as_records: bool) -> str | None:
    """Return the header's separator that most rows agree with; None if it has none.

    Raises InvalidRows if several fit equally well.
    """
    if _is_tsv(table):
        return "\t"
    header, *rows = _LINE.findall(_unquoted("".join(table))) or [""]
    counts = {each: header.count(each) for each in _SEPARATORS if each in header}
    if as_records:
        counts = {each: counts[each] for each in counts if _begins_with_values(table, each)}
    if len(counts) < 2 or not rows:
        return max(counts, key=counts.__getitem__, default=None)

    def agreement(separator: str) -> tuple[int, int]:
        found = [row.count(separator) for row in rows]
        return found.count(counts[separator]), sum(map(bool, found))

    best = max(map(agreement, counts))
    fitting = [each for each in counts if agreement(each) == best]
    if _is_spaced(header, ",") and counts.get(",", 0) < max(map(counts.__getitem__, fitting)):
        fitting = [each for each in fitting if each != ","]  # as in `id;name;total, EUR`
    if len(fitting) > 1:
        raise InvalidRows(
            f"the separator can be {' or '.join(map(repr, fitting))}, since each fits the header"
            f" {_first_line(table).strip()!r:.100} and the rows: name it with --separator"
        )
    return fitting[0]


def _begins_with_values(sample: list[str], separator: str) -> bool:
    """Return whether the first row is a header that `cute import` accepts."""
    is_spaced = _is_spaced(_first_line(sample), separator)
    rows = csv.reader(sample, delimiter=separator, skipinitialspace=is_spaced)
    return has_value(next(filter(any, rows), []))


def _report_title(
    title: Title, sample: list[str], skipped: int, note: Callable[[str], None]
) -> None:
    """Note a title or what may be one. Raises InvalidRows if the header is in doubt."""
    where = _describe_line(sample, title.line_count, skipped)
    if title.is_certain:
        what = f"{title.text!r:.100} as a title, and all else" if title.text else "the empty rows"
        note(f"skipped {what} above the header in {where}")
    elif title.is_plausible:
        raise _two_headers(sample, title.line_count, skipped)
    else:
        top = _describe_line(sample, _first_index(sample), skipped)
        number = skipped + title.line_count + 1
        note(f"{top}, is read as the header. If that is {where}, add --header-line {number}")


def _check_header(
    sample: list[str], separator: str, skipped: int, note: Callable[[str], None]
) -> None:
    """Raise InvalidRows if the first row does not seem to be the header."""
    if lacks_header(sample, separator):
        first = _first_index(sample)
        where = _describe_line(sample, first, skipped)
        if not has_numbered_columns(sample, separator):
            raise InvalidRows(
                f"expected a header, but {where}, looks like data. Add a first line with the names"
                f" of the columns; if this is the header, add --header-line {skipped + first + 1}"
            )
        note(f"{where}, is read as the header, with numbers as the names of columns")
    if (index := find_header_below_groups(sample, separator)) is not None:
        raise _two_headers(sample, index, skipped)


def _two_headers(sample: list[str], other: int, skipped: int) -> InvalidRows:
    indexes = _first_index(sample), other
    lines = ", or ".join(_describe_line(sample, each, skipped) for each in indexes)
    options = " or ".join(f"--header-line {skipped + each + 1}" for each in indexes)
    return InvalidRows(f"the header can be {lines}: add {options}")


def _describe_line(sample: list[str], index: int, skipped: int) -> str:
    return f"line {skipped + index + 1}, {sample[index].strip()!r:.100}"


def _unquoted(text: str) -> str:
    """Return the text with a letter in place of each quoted cell."""
    return _QUOTED_CELL.sub("x", text)


def _is_spaced(header: str, separator: str) -> bool:
    _, *names = _unquoted(header).rstrip("\r\n").split(separator)
    return any(names) and all(name.startswith(" ") for name in names if name)
