"""Records as a table in CSV, with a column for each top-level field of their JSON values.

The last record can add a column to the header, so the rows wait in a temporary file. Columns are
in the order of their first use, which leaves only empty cells to add to a stored row.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final, Self

import msgspec

from cute_logger.client.record import Record
from cute_logger.common.headers import HeadersView, pairs_to_json
from cute_logger.common.units import MiB
from cute_logger.storage.spooled_merge import SpooledMerge

from . import CHUNK_BYTES
from .columns import TABLE_TITLES
from .csv_cells import FOR_SPREADSHEETS, UNCHANGED

FIELDS_MAX: Final = 16_000
"""Number of different fields; a spreadsheet has 16,384 columns."""
NAMES_CHARS_MAX: Final = 4 * MiB
"""Total length of the fields' names."""
SHEET_ROWS_MAX: Final = 1_048_576
SHEET_CELL_CHARS_MAX: Final = 32_767

OWN_TITLES: Final = frozenset(
    (
        "stream",
        "offset",
        "time",
        "append_time",
        "key",
        "key_b64",
        "value",
        "value_b64",
        "tombstone",
        "headers",
    )
)
"""Titles of the columns that are not fields. No field gets one, even if that column is absent."""
_FIELD_PREFIX: Final = "value."
_PREFIXES: Final = re.compile(rf"(?:\s|{re.escape(_FIELD_PREFIX)})*+")
_EPOCH: Final = datetime(1970, 1, 1)
_NUMBER_STARTS: Final = frozenset("-0123456789")

_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_string = msgspec.json.Decoder(str).decode


class TooManyFields(Exception):
    """The values have more fields than a table can have."""


class CsvTable:
    """A table that first takes all records, and then yields its text.

    Every method blocks, and raises StorageError if the temporary folder is full.
    """

    def __init__(self, fields: Sequence[str], *, is_raw: bool, has_streams: bool) -> None:
        """Without `fields`, it has all fields and the headers. `is_raw` leaves values unchanged.

        `has_streams` adds a first column with each record's partition.
        """
        self._is_raw, self._has_streams = is_raw, has_streams
        self._style = UNCHANGED if is_raw else FOR_SPREADSHEETS
        self._titles = ["stream"] * has_streams + [*TABLE_TITLES]
        self._own_columns: dict[str, int] = {}
        self._field_columns: dict[str, int] = {}
        self._name_chars = 0
        for name in dict.fromkeys(fields):
            self._add_field(name)
        self._has_all_fields = not fields
        self._unseen_fields = dict.fromkeys(fields)
        self._row_count = 0
        self._long_row_count = 0
        self._rows = SpooledMerge[None]()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *details: object) -> None:
        self._rows.__exit__(*details)

    def add(self, records: Iterable[Record]) -> None:
        """Add rows. Raises TooManyFields."""
        for record in records:
            cells = self._cells_of(record)
            line = ",".join(cells)
            if len(line) > SHEET_CELL_CHARS_MAX:
                self._long_row_count += max(map(len, cells)) > SHEET_CELL_CHARS_MAX + 2
            self._rows.add(None, (self._row_count, len(cells)), line.encode())
            self._row_count += 1

    def pieces(self) -> Iterator[bytes]:
        """Yield the header and the rows in UTF-8, as groups of whole lines."""
        width = len(self._titles)
        piece = bytearray(",".join(map(self._style.title, self._titles)).encode() + b"\n")
        for _, (_, cell_count), line in self._rows.items():
            piece += line + b"," * (width - cell_count) + b"\n"
            if len(piece) > CHUNK_BYTES:
                yield bytes(piece)
                piece.clear()
        yield bytes(piece)

    def notes(self) -> Iterator[str]:
        """Yield what the reader of the table should know about it."""
        if self._row_count:
            for name in self._unseen_fields:
                yield f"no record has the top-level field {json.dumps(name, ensure_ascii=False)}"
        if self._is_raw:
            return
        if self._row_count >= SHEET_ROWS_MAX:
            yield (
                f"the table has {self._row_count + 1} rows, and a spreadsheet loads only"
                f" {SHEET_ROWS_MAX}"
            )
        if self._long_row_count:
            yield (
                f"Excel cuts a cell after {SHEET_CELL_CHARS_MAX} characters; rows with a longer"
                f" one: {self._long_row_count}"
            )

    def _cells_of(self, record: Record) -> list[str]:
        text = self._style.text
        cells = [text(record.stream or "")] if self._has_streams else []
        # Unless each row begins with a quote, a line break can make Gnumeric guess a separator.
        cells.append(str(record.offset) if self._is_raw else f'"{record.offset}"')
        cells.append(_time_cell(record.timestamp))
        key = None if record.key is None else _as_text(record.key)
        cells.append("" if key is None else text(key))
        cells += [""] * (len(self._titles) - len(cells))
        if key is None and record.key is not None:
            self._put(cells, "key_b64", text(base64.b64encode(record.key).decode()))
        if record.append_time is not None:
            self._put(cells, "append_time", _time_cell(record.append_time))
        self._put_value(cells, record.value)
        if record.headers and self._has_all_fields:
            self._put(cells, "headers", text(_headers_json(record)))
        return cells

    def _put_value(self, cells: list[str], value: bytes | None) -> None:
        if value is None:
            self._put(cells, "tombstone", "true")
        elif (text := _as_text(value)) is None:
            self._put(cells, "value_b64", self._style.text(base64.b64encode(value).decode()))
        elif fields := self._field_cells(value):
            self._put_fields(cells, fields)
        else:
            self._put(cells, "value", self._style.value(text))

    def _put(self, cells: list[str], title: str, cell: str) -> None:
        if title not in self._own_columns:
            self._own_columns[title] = len(self._titles)
            self._titles.append(title)
            cells.append("")
        cells[self._own_columns[title]] = cell

    def _put_fields(self, cells: list[str], fields: dict[str, str]) -> None:
        for name, cell in fields.items():
            if (column := self._field_columns.get(name)) is not None:
                cells[column] = cell
            elif self._has_all_fields:
                self._add_field(name)
                cells.append(cell)
        if self._unseen_fields:
            self._unseen_fields = {name: None for name in self._unseen_fields if name not in fields}

    def _add_field(self, name: str) -> None:
        self._name_chars += len(name)
        if len(self._field_columns) == FIELDS_MAX:
            raise TooManyFields(f"the values have more than {FIELDS_MAX} different fields")
        if self._name_chars > NAMES_CHARS_MAX:
            raise TooManyFields(f"the names of the fields exceed {NAMES_CHARS_MAX} characters")
        self._field_columns[name] = len(self._titles)
        self._titles.append(_title_of(name))

    def _field_cells(self, value: bytes) -> dict[str, str] | None:
        """Return a JSON object's cells by field; None if they would not show the whole value."""
        try:
            members = _members(value)
            if _repeats_a_name(value, members):
                return None
            return {name: self._json_cell(raw) for name, raw in members.items()}
        except ValueError, msgspec.DecodeError, RecursionError:  # not a valid JSON object
            return None

    def _json_cell(self, raw: msgspec.Raw) -> str:
        text = str(raw, "utf-8")
        if text[0] == '"':
            return self._style.text(_string(raw))
        if text[0] in _NUMBER_STARTS:
            return self._style.number(text)
        if text[0] in "[{":
            return self._style.text(text)
        return "" if text == "null" else text


def _title_of(field: str) -> str:
    """Return a field's title, which depends on no other field, and which no other column has.

    DuckDB and spreadsheets ignore the case of titles, and DuckDB also spaces around them.
    """
    stem = _PREFIXES.sub("", field.casefold(), count=1).rstrip()
    return _FIELD_PREFIX + field if stem in OWN_TITLES or not stem else field


def _repeats_a_name(value: bytes, members: dict[str, msgspec.Raw]) -> bool:
    """Return whether a JSON object has more members than its decoded form."""
    if value.count(b":") == len(members) + b"".join(members.values()).count(b":"):
        return False
    return len(json.loads(value, object_pairs_hook=list, parse_int=str)) > len(members)


def _as_text(data: bytes) -> str | None:
    """Return None for binary data. pandas would end a cell at a null byte."""
    try:
        return None if 0 in data else data.decode()
    except UnicodeDecodeError:
        return None


def _time_cell(ms: int) -> str:
    try:
        moment = _EPOCH + timedelta(milliseconds=ms)
    except OverflowError:
        return f'"{ms} ms"'  # after the year 9999
    return f'"{moment.isoformat("T", "milliseconds")}Z"'


def _headers_json(record: Record) -> str:
    """Return the headers as an object, or as pairs if an object cannot represent them."""
    is_lossy = isinstance(record.headers, HeadersView)
    shape = pairs_to_json(record.header_list) if is_lossy else record.headers
    return json.dumps(shape, ensure_ascii=False)
