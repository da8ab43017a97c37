"""The meaning of a CSV file's columns for `cute import`."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from string import ascii_lowercase, ascii_uppercase
from typing import Any, Final

FIELDS: Final = frozenset(
    {"stream", "offset", "timestamp", "key", "key_b64", "value", "value_b64"}
    | {"headers", "header_list", "index"}
)
"""The names of a record's fields."""
_NOT_STORED: Final = {
    "stream": "it only selects a partition",
    "offset": "records get new offsets",
    "index": "records get new Raft indexes",
}
TABLE_TITLES: Final = ("offset", "time", "key")
"""The first columns of the table that `--csv` prints. Only `stream` can precede them."""
TABLE_REFUSAL: Final = (
    "it is the header of a table from `--csv`, which does not keep records exactly. To copy them,"
    " import the output of `cute export` without --csv. For a table of your own, rename its column"
    " time to timestamp"
)
_BY_LETTERS: Final = {name.replace("_", ""): name for name in FIELDS}
_ASCII_LOWER: Final = str.maketrans(ascii_uppercase, ascii_lowercase)


def field_named(column: str) -> str | None:
    """Return the record's field that a column names, in any case and spacing."""
    return _BY_LETTERS.get(re.sub(r"[\s_-]", "", column).lower())


def has_value(columns: Iterable[str]) -> bool:
    return any(field_named(each) in ("value", "value_b64") for each in columns)


def is_printed_table(columns: Sequence[str]) -> bool:
    """Return whether a header is that of `cute export --csv` or `cute read --csv`."""
    start = 1 if columns and columns[0] == "stream" else 0
    return tuple(columns[start : start + len(TABLE_TITLES)]) == TABLE_TITLES


def numbered_names(heading: Sequence[str]) -> list[str]:
    """Return a different name for each column. If one is repeated, number them as DuckDB does.

    `a,a,A,a_1` becomes `a,a_1,A_2,a_1_1`.
    """
    names = [name or f"column {number}" for number, name in enumerate(heading, 1)]
    if len({*names}) == len(names):
        return names
    repeats: dict[str, int] = {}
    for at, name in enumerate(names):
        while (folded := name.translate(_ASCII_LOWER)) in repeats:
            repeats[folded] += 1
            name = f"{name}_{repeats[folded]}"
        repeats[folded], names[at] = 0, name
    return names


def record_converter(
    columns: list[str], note: Callable[[str], None]
) -> Callable[[dict[str, str]], dict[str, Any]]:
    """Return the function that makes records of rows. Without a value, they stay as they are.

    Raises ValueError for columns that cannot be imported.
    """
    if is_printed_table(columns):
        raise ValueError(TABLE_REFUSAL)
    if columns and not has_value(columns):
        note(f"expected a column named value in the first row, got {columns!r:.200}")
        return dict
    return _RecordColumns(columns, note).record


class _RecordColumns:
    """A converter of rows to records in the format of `cute export`. Raises ValueError."""

    def __init__(self, columns: list[str], note: Callable[[str], None]) -> None:
        self._note = note
        self._noted: set[str] = set()
        self._fields = {each: field for each in columns if (field := field_named(each))}
        first: dict[str, str] = {}
        for column, field in self._fields.items():
            if first.setdefault(field, column) != column:
                raise ValueError(
                    f"the columns {first[field]!r} and {column!r} both mean {field}: rename one"
                )
            if field in _NOT_STORED:
                note(f"the column {column!r} is not stored: {_NOT_STORED[field]}")

    def record(self, row: dict[str, str]) -> dict[str, Any]:
        """Return a row's record. Cells of other columns become headers, unless they are empty."""
        record: dict[str, Any] = {self._fields[k]: v for k, v in row.items() if k in self._fields}
        for name in ("key", "value"):
            if record.get(f"{name}_b64") and record.get(name):
                self._note_once(f"{name}_b64 is not stored for rows that have a {name}")
            elif record.get(f"{name}_b64"):
                record.pop(name, None)
        if "timestamp" in record and not record["timestamp"].strip():
            self._note_once("rows with an empty timestamp get the current time")
            del record["timestamp"]
        for name, kind in (("headers", dict), ("header_list", list)):
            if record.get(name):
                record[name] = _parse_json(name, record[name], kind)
        if not record.get("header_list"):
            record.pop("header_list", None)
        for column, cell in row.items():
            if cell and column not in self._fields:
                self._add_header(record, column.strip(), cell)
        return record

    def _add_header(self, record: dict[str, Any], name: str, cell: str) -> None:
        self._note_once(f"the column {name!r:.100} is stored as a header")
        record["headers"] = headers = record.get("headers") or {}
        if headers.setdefault(name, cell) != cell:
            raise ValueError(f"the header {name!r:.100} has two values: rename its column")

    def _note_once(self, text: str) -> None:
        if text not in self._noted:
            self._noted.add(text)
            self._note(text)


def _parse_json(name: str, cell: str, kind: type) -> object:
    try:
        value = json.loads(cell)
    except ValueError, RecursionError:
        value = None
    if not isinstance(value, kind):
        expected = "object" if kind is dict else "array"
        raise ValueError(f"{name}: expected a JSON {expected}, got {cell!r:.100}")
    return value
