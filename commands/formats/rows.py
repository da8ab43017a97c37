"""Parsing of CSV rows, and of JSON values in any layout, into lines of JSON."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterator
from io import StringIO
from typing import IO, Final

from cute_logger.common.units import count_text

from . import CHUNK_BYTES, LINE_BYTES_MAX
from .columns import has_value, numbered_names, record_converter
from .csv_layout import (
    BYTE_ORDER_MARK,
    FOR_EXCEL,
    NO_OPTIONS,
    InvalidRows,
    Layout,
    LayoutOptions,
    read_layout,
)
from .doubts import Doubts
from .joined_files import RepeatedHeaders

_ROW_CHARS_MAX: Final = LINE_BYTES_MAX
"""Longest CSV row that becomes a value. As JSON it is longer still, and would fit in no record."""
_RECORD_ROW_CHARS_MAX: Final = 4 * LINE_BYTES_MAX
"""Longest CSV row with the fields of a record, which doubled quotes and escapes can lengthen."""
_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
_LITERAL: Final = re.compile(
    r"true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"
)
_JSON_AFTER_COMMENT: Final = re.compile(r"(?=(.*))(?>(?:#|//|/\*|--|;).*\s+)++[{\[]")
"""Matches lines of comments and the start of a JSON value; its group is the first line."""
FENCE: Final = "```"
"""The start and end of a block of code in Markdown, which is often copied with its content."""
_BETWEEN: Final = re.compile(r"[ \t\r\n]*")
_BETWEEN_ELEMENTS: Final = re.compile(r"[ \t\r\n,]*")
_LINE_END: Final = re.compile(r"[\r\n][ \t\r\n]*")
"""Matches a line break and the whitespace after it in a JSON value. JSON strings cannot contain raw
line breaks, so this never matches inside one.
"""


def first_value(text: bytes) -> object:
    """Parse the first JSON value in `text`, which may span lines; None if it is incomplete."""
    try:
        return json.loads(next(_json_values(StringIO(text.decode(errors="replace")))))
    except InvalidRows, StopIteration:
        return None


def is_commented_json(text: bytes) -> bool:
    """Return whether `text` begins with lines of comments, which a JSON value follows."""
    return bool(_JSON_AFTER_COMMENT.match(text.decode(errors="replace").lstrip()))


def parse_rows(
    text: IO[str],
    note: Callable[[str], None],
    *,
    as_records: bool = False,
    options: LayoutOptions = NO_OPTIONS,
) -> Iterator[str]:
    """Yield each row or value as JSON; `note` gets remarks for the user. Raises InvalidRows.

    With `as_records`, rows that have a column of values get the format of `cute export`.
    """
    start = text.read(CHUNK_BYTES)
    beginning = start.lstrip()
    text.seek(0)
    if "\0" in beginning[:2]:
        raise InvalidRows(
            "the input begins with a NUL character: it is binary, UTF-32, or UTF-16 without a"
            " byte-order mark. Save it as UTF-8"
        )
    if beginning.startswith(FENCE):
        raise InvalidRows(f"the input is a Markdown code block: remove its two lines with {FENCE}")
    if options.header_line is None and _is_json(beginning):
        yield from _json_values(text)
        return
    try:
        yield from _csv_rows(text, note, as_records, options)
    except InvalidRows as error:
        if not (found := _JSON_AFTER_COMMENT.match(beginning)):
            raise
        number = start.count("\n") - beginning.count("\n") + 1
        raise InvalidRows(
            f"line {number}, {found[1].rstrip()!r:.100}, is not JSON: remove the comments above the"
            " first value"
        ) from error


def _is_json(beginning: str) -> bool:
    """Return whether the input is JSON rather than CSV, judging by its `beginning`.

    A quoted string followed by more lines is taken as the header of a single-column CSV file.
    """
    if beginning.startswith(("{", "[")):
        return True
    first, _, rest = beginning.partition("\n")
    if first.startswith('"'):
        return not rest.strip() and bool(_STRING.fullmatch(first.strip()))
    words = first.split()
    return bool(words) and all(map(_LITERAL.fullmatch, words)) and "\t" not in first


def _json_values(text: IO[str]) -> Iterator[str]:
    """Yield each JSON value, or each element of an array, verbatim but on one line."""
    decode = json.JSONDecoder().raw_decode
    part, at, count = "", 0, 0
    is_array = is_all = False
    while True:
        between = _BETWEEN_ELEMENTS if is_array else _BETWEEN
        at = between.match(part, at).end()  # type: ignore[union-attr]  # matches nothing, too
        sign = part[at : at + 1]
        if sign == ("]" if is_array else "["):
            is_array, at = not is_array, at + 1
            continue
        try:
            end = decode(part, at)[1] if sign else len(part)
        except ValueError, RecursionError:
            end = len(part)
        if end < len(part):  # a number at the end may be incomplete
            count += 1
            yield _LINE_END.sub("", part[at:end])
            at = end
        elif is_all and not sign and not is_array:
            return
        elif is_all or len(part) - at > LINE_BYTES_MAX:
            reason = "is invalid JSON or exceeds 16 MiB" if sign else "is missing: unclosed array"
            raise InvalidRows(f"value {count + 1} {reason}")
        else:
            more = text.read(max(CHUNK_BYTES, len(part) - at))
            part, at, is_all = part[at:] + (more or "\n"), 0, not more


class _Reader:
    """The rows of a CSV file, with the line in which the current one ends.

    The module `csv` limits only a field, so the lines of a row are limited here, as they are read.
    """

    def __init__(self, text: IO[str], layout: Layout, *, as_records: bool) -> None:
        self.layout = layout
        self.begins_file = False
        """True if a byte-order mark or `sep=` has preceded the current row."""
        self.line = ""
        self.line_number = layout.skipped
        self._row_chars = 0
        self._row_chars_max = _RECORD_ROW_CHARS_MAX if as_records else _ROW_CHARS_MAX
        for _ in range(layout.skipped):
            text.readline(CHUNK_BYTES)
        self.rows = self._rows(text, layout.separator, layout.is_spaced)

    def _rows(self, text: IO[str], separator: str, strips_spaces: bool) -> Iterator[list[str]]:
        lines = self._lines(text)
        rows = csv.reader(lines, delimiter=separator, skipinitialspace=strips_spaces, strict=True)
        for row in rows:
            self._row_chars = 0
            yield row
            self.begins_file = False

    def _lines(self, text: IO[str]) -> Iterator[str]:
        while line := text.readline(self._row_chars_max - self._row_chars + 1):
            is_first = not self._row_chars
            self.line_number += 1
            self._row_chars += len(line)
            if self._row_chars > self._row_chars_max:
                raise InvalidRows(
                    f"the row in line {self.line_number} exceeds {self._row_chars_max} characters:"
                    " a line break or a closing quote may be missing"
                )
            if is_first and line.startswith((BYTE_ORDER_MARK, "sep=", '"sep=')):
                unmarked = line.lstrip(BYTE_ORDER_MARK)
                if self.layout.skipped and FOR_EXCEL.fullmatch(unmarked):
                    self.begins_file, self._row_chars = True, 0
                    continue
                self.begins_file |= unmarked != line
                line = unmarked
            self.line = line
            yield line


def _csv_rows(
    text: IO[str], note: Callable[[str], None], as_records: bool, options: LayoutOptions
) -> Iterator[str]:
    csv.field_size_limit(LINE_BYTES_MAX)
    layout = read_layout(text, options, note, as_records=as_records)
    reader = _Reader(text, layout, as_records=as_records)
    try:
        yield from _table_rows(reader, note, as_records)
    except csv.Error as error:
        raise InvalidRows(f"line {reader.line_number} is not valid CSV: {error}") from error
    except UnicodeError:
        raise
    except ValueError as error:
        raise InvalidRows(f"line {reader.line_number}: {error}") from error


def _table_rows(reader: _Reader, note: Callable[[str], None], as_records: bool) -> Iterator[str]:
    heading = next(filter(any if as_records else None, reader.rows), [])
    names = numbered_names(heading)
    if renamed := [name for name, old in zip(names, heading, strict=True) if old and name != old]:
        note(f"the header repeats names, so these columns are numbered: {renamed!r:.200}")
    padded = [name for name in names if name != name.strip() and f'"{name}"' not in reader.line]
    if padded and not as_records:
        note(
            f"the names of these columns keep their spaces: {padded!r:.200}, as do the cells."
            " To avoid that, remove the spaces around the separators"
        )
    convert = record_converter(names, note) if as_records else dict
    ends_in_separator = not as_records and len(heading) > 1 and not heading[-1]
    count = empty = 0
    doubts = Doubts(heading)
    headers = RepeatedHeaders(heading, reader.layout)
    for row in reader.rows:
        if headers.is_header(row, reader.line_number, begins_file=reader.begins_file):
            continue
        if len(row) > len(names):
            told = f"the row that ends in line {reader.line_number} has {len(row)} fields"
            raise InvalidRows(f"{told}, but the header has {len(names)}")
        if _is_empty(row, reader.line, names, as_records):
            empty += bool(row) or len(names) == 1
            continue
        doubts.examine(row, reader.line, reader.line_number)
        count += 1
        if ends_in_separator and len(row) == len(names) and not row[-1]:
            row.pop()
        yield json.dumps(convert(dict(zip(names, row, strict=False))), ensure_ascii=False)
    for text in doubts.notes():
        note(text)
    if headers.count:
        note(f"skipped {count_text(headers.count, 'repeated header')}")
    _note_counts(names, count, empty, note)


def _is_empty(row: list[str], line: str, names: list[str], as_records: bool) -> bool:
    """Return whether a row, which ends in `line`, is certainly not data."""
    if not any(row):  # Excel saves rows that were once used as `;;;`
        return True
    if as_records:  # a resumed import must get the same records as the first run, of any release
        return "".join(row).isspace() and not has_value(names[: len(row)])
    return len(row) == 1 < len(names) and line.isspace()


def _note_counts(names: list[str], count: int, empty: int, note: Callable[[str], None]) -> None:
    if len(names) == 1 and count:
        note(f"read as CSV with the one column {names[0]!r:.100}")
    if names and not count:
        note(f"no rows: the input is only the CSV header {names!r:.100}")
    if empty:
        note(f"skipped {count_text(empty, 'empty row')}")
