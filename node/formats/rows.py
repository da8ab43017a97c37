"""Parsing of CSV rows, and of JSON values in any layout, into lines of JSON."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterator
from io import StringIO
from typing import IO, Final

from . import CHUNK_BYTES, LINE_BYTES_MAX
from .columns import has_value, record_converter

_SEPARATORS: Final = ",;\t|"
_NAME: Final = r'(?:"[^"]*"|\w[\w .()/%€&$#-]*)?'
_HEADING: Final = re.compile(rf"(?=[\w\"]){_NAME}([{_SEPARATORS}]){_NAME}(?:\1{_NAME})*")
_FOR_EXCEL: Final = re.compile(r'"?sep=(.)"?[\r\n]*')
"""Matches the `sep=` line with which Excel declares the separator before the CSV header."""
_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
_LITERAL: Final = re.compile(
    r"true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"
)
_BETWEEN: Final = re.compile(r"[ \t\r\n]*")
_BETWEEN_ELEMENTS: Final = re.compile(r"[ \t\r\n,]*")
_LINE_END: Final = re.compile(r"[\r\n][ \t\r\n]*")
"""Matches a line break and the whitespace after it in a JSON value. JSON strings cannot contain raw
line breaks, so this never matches inside one.
"""


class InvalidRows(Exception):
    """The input is neither valid CSV nor valid JSON; the text says where."""


def first_value(text: bytes) -> object:
    """Parse the first JSON value in `text`, which may span lines; None if it is incomplete."""
    try:
        return json.loads(next(_json_values(StringIO(text.decode(errors="replace")))))
    except (InvalidRows, StopIteration):
        return None


def columns_in(line: bytes) -> list[str]:
    """Return the column names if the line looks like a CSV header, else an empty list."""
    try:
        text = line.decode()
    except UnicodeDecodeError:
        text = line.decode("cp1252", "replace")
    found = _HEADING.fullmatch(text.strip("\r"))
    return next(csv.reader([found[0]], delimiter=found[1])) if found else []


def parse_rows(
    text: IO[str], note: Callable[[str], None], *, as_records: bool = False
) -> Iterator[str]:
    """Yield each row or value as JSON; `note` gets remarks for the user. Raises InvalidRows.

    With `as_records`, rows that have a column of values get the format of `cute export`.
    """
    beginning = text.read(CHUNK_BYTES).lstrip()
    text.seek(0)
    return _json_values(text) if _is_json(beginning) else _csv_rows(text, note, as_records)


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
        except (ValueError, RecursionError):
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


def _read_separator(text: IO[str]) -> tuple[str, bool]:
    """Return the separator of CSV, and whether a space follows it; leave `text` at the header."""
    lines = iter(lambda: text.readline(CHUNK_BYTES), "")
    first = next((line for line in lines if line.strip("\r\n")), "")
    if named := _FOR_EXCEL.fullmatch(first):
        return named[1], False
    text.seek(0)
    bare = re.sub('"[^"]*"', "", first)
    separator = max(_SEPARATORS, key=bare.count)
    return separator, 0 < bare.count(separator) == bare.count(f"{separator} ")


def _csv_rows(text: IO[str], note: Callable[[str], None], as_records: bool) -> Iterator[str]:
    csv.field_size_limit(LINE_BYTES_MAX)
    separator, is_spaced = _read_separator(text)
    rows = csv.reader(
        text, delimiter=separator, skipinitialspace=as_records and is_spaced, strict=True
    )
    count = empty = 0
    try:
        heading = next(filter(any if as_records else None, rows), [])
        names = [name or f"column {number}" for number, name in enumerate(heading, 1)]
        if twice := [name for name in names if names.count(name) > 1]:
            raise InvalidRows(f"duplicate column name {twice[0]!r}: rename one")
        convert = record_converter(names, note) if as_records else dict
        for row in rows:
            if len(row) > len(names):
                told = f"the row that ends in line {rows.line_num} has {len(row)} fields"
                raise InvalidRows(f"{told}, but the header has {len(names)}")
            is_blank = as_records and "".join(row).isspace() and not has_value(names[: len(row)])
            if any(row) and not is_blank:  # Excel saves rows that were once used as `;;;`
                count += 1
                yield json.dumps(convert(dict(zip(names, row, strict=False))), ensure_ascii=False)
            elif row or len(names) == 1:
                empty += 1
    except csv.Error as error:
        raise InvalidRows(f"line {rows.line_num} is not valid CSV: {error}") from error
    except UnicodeError:
        raise
    except ValueError as error:
        raise InvalidRows(f"line {rows.line_num}: {error}") from error
    if len(names) == 1 and count:
        note(f"read as CSV with the one column {names[0]!r:.100}")
    if names and not count:
        note(f"no rows: the input is only the CSV header {names!r:.100}")
    if empty:
        note(f"skipped {empty} empty row{'s' if empty > 1 else ''}")
