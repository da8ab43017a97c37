"""Recognition of a title, and of other lines above the header of a CSV file.

A narrow first line can also be the header: of one column, or of columns without names. So a title
is certain only with further evidence, and the caller skips no other.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import dropwhile, islice, pairwise
from typing import Final, NamedTuple

from .columns import has_value

TITLE_ROWS_MAX: Final = 20
SAMPLE_ROWS: Final = 100
"""Number of rows that are examined, including those of the title."""

_QUANTITY: Final = re.compile(r"[-+(€$£ ]*[.,]?\d[\d.,:/'\sTZeE+-]*[%€$£)]?")
"""Matches a number, an amount, a date or a time."""
_CONSTANTS: Final = frozenset(
    {"n/a", "#n/a", "na", "nan", "null", "none", "unknown", "true", "false", "-", "?"}
)
"""Cells that are values, although they are not quantities."""
_KINDS: Final = {
    "year": re.compile(r"(?:19|20)\d\d"),
    "date": re.compile(
        r"(?:\d{1,4}[-/.]\d\d?[-/.]\d{1,4}|\d{4}-\d\d|\d\d?[-/ ][^\W\d]{3,9}[-/ ]\d{2,4}"
        r"|[^\W\d]{3,9} \d\d?, \d{4})(?:[T, ].*)?"
    ),
    "time": re.compile(r"\d\d?:\d\d(?::\d\d)?"),
    "range": re.compile(r"\d+(?: ?- ?\d+|\+)"),
    "percentage": re.compile(r"[-+]?\d[\d.,]* ?%"),
    "quantity": _QUANTITY,
    "address": re.compile(r"[^\s@]++@\S++|https?://\S++"),
    "uuid": re.compile(r"(?i)[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}"),
    "boolean": re.compile("(?i)true|false"),
}
"""The forms of values, the most specific first."""
_NUMBERS: Final = ("year", "time", "range", "percentage", "quantity")
_LABEL: Final = re.compile("[0-9]{1,9}")


class Title(NamedTuple):
    """The lines above a row that looks like a header."""

    text: str
    """The first line that has text; empty if none has."""
    line_count: int
    separator: str
    """The separator of the table below."""
    is_certain: bool
    is_plausible: bool
    """False if the lines seem to be a header and its data."""


class _Row(NamedTuple):
    cells: list[str]
    start: int
    """Index of its first line."""
    is_spaced: bool
    """True if a space follows one of its separators."""

    @property
    def filled(self) -> list[str]:
        return [cell for cell in self.cells if cell.strip()]

    @property
    def is_wide(self) -> bool:
        """True if the row has text beyond its first cell."""
        return any(cell.strip() for cell in self.cells[1:])


def find_title(
    lines: Sequence[str], separator: str, others: str, *, as_records: bool
) -> Title | None:
    """Return the title at the start of `lines`, or None if their first row is the header.

    `separator` is that of the first row; the table may have one of the `others`. With `as_records`,
    a column of values identifies the header.
    """
    first = next((row.cells for row in _rows(lines, separator) if any(row.cells)), [])
    titles = []
    for candidate in separator + others:
        rows = _rows(lines, candidate)
        for at in _header_positions(rows):
            header = rows[at]
            if candidate != separator and len(first) > 1 and separator in lines[header.start]:
                continue  # a row of the first line's table, with `candidate` in a cell
            has_data = _is_table(_rows(lines[: header.start], separator))
            is_certain = not has_data and (
                not "".join(lines[: header.start]).strip(" \r\n")
                or (as_records and has_value(header.cells))
                or _is_header(rows, at, is_own_separator=candidate == separator)
            )
            above = (lines[row.start] for row in rows[:at] if row.filled)
            text = next(above, "").strip().rstrip(candidate)
            is_plausible = is_certain or not (has_data or _is_list(rows, at))
            titles.append(Title(text, header.start, candidate, is_certain, is_plausible))
    return max(titles, key=lambda each: (each.is_certain, each.is_plausible), default=None)


def find_second_header(lines: Sequence[str], separator: str) -> int | None:
    """Return the index of the line below the header if it seems to hold more names, or units."""
    rows = [row for row in _rows(lines, separator) if row.filled]
    if len(rows) < 4 or any(_QUANTITY.fullmatch(cell.strip()) for cell in rows[1].cells):
        return None
    labels = (cell.strip().lower() for cell in _above_quantities(rows[1], rows[2:]))
    return rows[1].start if any(each and each not in _CONSTANTS for each in labels) else None


def find_header_below_groups(lines: Sequence[str], separator: str) -> int | None:
    """Return the index of a second header that names all columns, if the first does not."""
    if (index := find_second_header(lines, separator)) is None:
        return None
    first, second, *_ = (row for row in _rows(lines, separator) if row.filled)
    is_complete = _has_only_names(second) and len(second.filled) == len(second.cells)
    return index if is_complete and len({*first.filled}) < len({*second.filled}) else None


def lacks_header(lines: Sequence[str], separator: str) -> bool:
    """Return whether the first row seems to be data: it has a value of the kind that is below it.

    Years or dates as the names of columns have other kinds of values below them.
    """
    rows = [row for row in _rows(lines, separator) if row.filled]
    if not rows:
        return False
    first, *below = rows
    if len({*first.filled}) < len(first.filled) and _recurs(first, below, range(len(first.cells))):
        return True  # such as `yes,no,yes`
    # Beside a name that has numbers below it, a number is probably a name too.
    ignored = {None, *_NUMBERS} if _has_quantities(first, below) else {None}
    for column, cell in enumerate(first.cells):
        kinds = {_kind_of(other) for row in below for other in row.cells[column : column + 1]}
        if _kind_of(cell) in kinds - ignored:
            return True
    return False


def can_be_data(lines: Sequence[str], separator: str) -> bool:
    """Return whether a row of data may equal the header, as in a list of words or of integers."""
    rows = [row for row in _rows(lines, separator) if row.filled]
    if not rows:
        return True
    first, *below = rows
    if not any(map(_is_name, first.cells)):
        return not _has_only_integers(first) or any(map(_has_only_integers, below))
    if len(first.cells) == 1:
        return not all(_kind_of(row.cells[0]) for row in below)
    others = [row for row in below if row.cells != first.cells]
    return _recurs(first, others, range(len(first.cells))) and not _has_quantities(first, others)


def has_numbered_columns(lines: Sequence[str], separator: str) -> bool:
    """Return whether only the first row has a series of numbers, like a cross table or an array."""
    first, *below = (row for row in _rows(lines, separator) if row.filled)
    if _ends_in_series(first):
        return sum(map(_ends_in_series, below)) * 2 < len(below)
    names = [column for column, cell in enumerate(first.cells) if _is_name(cell)]
    has_integers = any(map(_has_only_integers, below))
    return (
        _counts_from_zero(first, at_least=4 if has_integers else 3)
        and not any(_counts_from_zero(row, at_least=3) for row in below)
        and not _recurs(first, below, names)
    )


def _without_names(row: _Row) -> list[str]:
    return [cell.strip() for cell in row.filled if not _is_name(cell)]


def _has_only_integers(row: _Row) -> bool:
    """Return whether the cells of a row that are not names are whole numbers."""
    return all(map(_LABEL.fullmatch, _without_names(row)))


def _counts_from_zero(row: _Row, *, at_least: int) -> bool:
    """Return whether a row has only names and 0, 1, 2 and so on, as pandas calls other columns."""
    cells = _without_names(row)
    return len(cells) >= at_least and cells == [*map(str, range(len(cells)))]


def _recurs(top: _Row, below: Sequence[_Row], columns: Iterable[int]) -> bool:
    """Return whether the text of `top` in one of these columns is also below it, unlike a name."""
    return any(
        row.cells[column : column + 1] == [top.cells[column]]
        for column in columns
        if top.cells[column].strip()
        for row in below
    )


def _ends_in_series(row: _Row) -> bool:
    """Return whether a row has names, and then years in order, or numbers at equal steps."""
    cells = [cell.strip() for cell in dropwhile(_is_name, row.filled)]
    if not (cells and all(map(_LABEL.fullmatch, cells))):
        return False
    steps = {int(right) - int(left) for left, right in pairwise(cells)}
    if all(_kind_of(cell) == "year" for cell in cells):
        return all(step > 0 for step in steps) or all(step < 0 for step in steps)
    has_empty_corner = not row.cells[0].strip()
    return len(steps) == 1 and 0 not in steps and len(cells) >= (2 if has_empty_corner else 3)


def _kind_of(cell: str) -> str | None:
    """Return the kind of value in a cell; None for text, which can be a name."""
    return next((kind for kind, form in _KINDS.items() if form.fullmatch(cell.strip())), None)


def _rows(lines: Sequence[str], separator: str) -> list[_Row]:
    """Return the first rows, without the headers that joined files repeat."""
    reader, start = csv.reader(lines, delimiter=separator, skipinitialspace=separator != " "), 0
    rows: list[_Row] = []
    for cells in islice(reader, SAMPLE_ROWS):
        if cells or rows:
            rows.append(_Row(cells, start, f"{separator} " in lines[start]))
        start = reader.line_num
    others = [row for row in rows if row.cells != rows[0].cells]
    return (
        [rows[0], *others]
        if rows and rows[0].filled and any(row.filled for row in others)
        else rows
    )


def _header_positions(rows: Sequence[_Row]) -> list[int]:
    """Return the positions after the first at which a table may begin.

    These are the first row with text beyond its first cell, and a row of names after a gap.
    """
    top = rows[: TITLE_ROWS_MAX + 1]
    wide = [at for at, row in enumerate(top) if row.is_wide]
    after_gaps = [at for at in wide[1:] if not top[at - 1].filled and _has_only_names(top[at])]
    positions = []
    for at in [*wide[:1], *after_gaps[:1]]:
        width, below = len(rows[at].cells), [row for row in rows[at + 1 :] if row.filled]
        widths = [len(row.cells) for row in below] or [width]
        is_table = max(widths) == width and widths.count(width) * 2 >= len(widths)
        has_signs = at == wide[0] or _has_quantities(rows[at], below)
        if at and is_table and has_signs and _is_name(rows[at].filled[0]):
            positions.append(at)
    return positions


def _is_table(rows: Sequence[_Row]) -> bool:
    """Return whether the rows may be a header and its data, which must not be skipped."""
    filled = [row for row in rows if row.filled]
    if len(filled) < 2:
        return False
    first, *data = filled
    has_columns = first.is_wide and data[0].is_wide and _has_only_names(first)
    return has_columns or (len(data) > 1 and _has_quantities(first, data))


def _is_header(rows: Sequence[_Row], at: int, *, is_own_separator: bool) -> bool:
    """Return whether the row at position `at` is the header beyond reasonable doubt."""
    above, header, below = rows[:at], rows[at], [row for row in rows[at + 1 :] if row.filled]
    titles, width = [row for row in above if row.filled], len(header.cells)
    if not (below and _has_only_names(header)):
        return False
    is_double_spaced = not rows[at + 1].filled
    has_gap = bool(titles) and not above[-1].filled and not is_double_spaced
    has_quantities = _has_quantities(header, below)
    if any(row.is_wide for row in titles):  # such as `Account,7`
        return has_gap and has_quantities and all(len(row.cells) < width for row in titles)
    if _is_list(rows, at):
        return False
    if is_own_separator:
        return has_quantities or (has_gap and not header.is_spaced)  # unlike `Smith, John`
    # The file can also be one column whose values contain the separator.
    is_regular = all(len(row.cells) == width for row in below)
    return has_quantities and is_regular and (has_gap or len(titles) == 1)


def _is_list(rows: Sequence[_Row], at: int) -> bool:
    """Return whether the rows are a list with a few remarks beside it, such as the one at `at`."""
    above, below = (
        sum(bool(row.filled) for row in rows[:at]),
        [row for row in rows[at + 1 :] if row.filled],
    )
    return above > max(2, len(below)) or sum(row.is_wide for row in below) * 2 <= len(below)


def _has_only_names(row: _Row) -> bool:
    names = row.filled
    return len(names) * 2 > len(row.cells) and all(map(_is_name, names))


def _has_quantities(header: _Row, below: Sequence[_Row]) -> bool:
    return any(map(_is_name, _above_quantities(header, below)))


def _above_quantities(top: _Row, below: Sequence[_Row]) -> Iterator[str]:
    """Yield the cells of `top` that have only numbers or times below them."""
    for column, label in enumerate(top.cells):
        cells = [cell for row in below for cell in row.cells[column : column + 1] if cell.strip()]
        if cells and all(_QUANTITY.fullmatch(each.strip()) for each in cells):
            yield label


def _is_name(cell: str) -> bool:
    text = cell.strip()
    is_value = text.lower() in _CONSTANTS or _QUANTITY.fullmatch(text)
    return not is_value and any(map(str.isalpha, text))
