"""`--key-field` and `--time-field`: a record's key and time from the fields of its JSON value."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Final

import click
import msgspec

from cute_logger.client.record import Record, known_ms
from cute_logger.common.moments import LocalTimeMode, looks_like_seconds, moment_text
from cute_logger.common.written_dates import DateOrder
from cute_logger.node.json_fields import field_ms, field_text, raw_fields

from ...formats.date_column import ORDER_TEXTS, DateColumn
from ..shared.option_types import has_zone

_SAVED_ROW: Final = struct.Struct("<qI")
"""A row's timestamp and the length of its key, which follows."""


class FieldExtractor:
    """A converter of JSON objects to records. Each kind of note goes to stderr once."""

    def __init__(
        self,
        key_field: str | None,
        time_field: str | None,
        *,
        is_rows: bool,
        date_order: DateOrder | None = None,
    ) -> None:
        self._key_field = key_field
        self._time_field = time_field
        self._dates = DateColumn(date_order)
        self._is_rows = is_rows
        self._unit = "row" if is_rows else "line"
        self._noted: set[str] = set()
        self._saved: IO[bytes] | None = None
        """The keys and times of the rows that were checked."""

    @contextmanager
    def checking_rows(self) -> Iterator[Callable[[bytes, int], None]]:
        """Yield a function that raises the error of `record_of` for a row, or saves its fields.

        In the block, `record_of` must then get the same rows in order, and does not parse them.
        """
        from tempfile import TemporaryFile  # every command would pay for it

        def check(row: bytes, number: int) -> None:
            key, timestamp = self._extract(row, number)
            saved.write(_SAVED_ROW.pack(timestamp, len(key)) + key)

        with TemporaryFile() as saved:
            self._saved = saved
            try:
                yield check
            finally:
                self._saved = None

    def record_of(self, line: bytes, number: int) -> Record:
        """Return a record whose value is `line`, unchanged. Raises click.ClickException."""
        if self._saved is None:
            key, timestamp = self._extract(line, number)
        else:
            if number == 1:
                self._saved.seek(0)
            timestamp, key_size = _SAVED_ROW.unpack(self._saved.read(_SAVED_ROW.size))
            key = self._saved.read(key_size)
        ms = None if self._time_field is None else known_ms(timestamp)
        return Record(line, key or None, timestamp=ms)

    def _extract(self, line: bytes, number: int) -> tuple[bytes, int]:
        """Return a line's key and time; empty and 0 if no field has them."""
        if (fields := raw_fields(line)) is None:
            hint = "" if self._is_rows else "; use --rows for CSV, arrays and multi-line JSON"
            raise click.ClickException(f"{self._unit} {number} is not a JSON object{hint}")
        try:
            return self._extract_key(fields, number), self._extract_time(fields)
        except ValueError as error:
            raise click.ClickException(f"{self._unit} {number}: {error}") from error

    def _extract_key(self, fields: Mapping[str, msgspec.Raw], number: int) -> bytes:
        if self._key_field is None:
            return b""
        key = self._text_of(fields, self._key_field)
        if not key and "key" not in self._noted:
            place = f"{self._unit} {number}"
            self._note("key", f"{self._key_field} is empty in {place}: such records have no key")
        return key.encode()

    def _extract_time(self, fields: Mapping[str, msgspec.Raw]) -> int:
        if self._time_field is None:
            return 0
        given, known_order = self._text_of(fields, self._time_field), self._dates.order
        text = self._dates.rewrite(given)
        ms, is_first_local = self._parse_time(text)
        if known_order is None and (order := self._dates.order):
            self._note("order", f"dates are read with the {ORDER_TEXTS[order]}, as in {given}")
        if is_first_local:
            self._note("zone", f"times without a zone are local: {given} is {moment_text(ms)}")
        elif "seconds" not in self._noted and _counts_seconds(text):
            self._note("seconds", f"{text} is read as seconds: {moment_text(ms)}")
        return ms

    def _parse_time(self, text: str) -> tuple[int, bool]:
        """Return a time in ms, and whether it is the input's first local one."""
        if "zone" in self._noted:
            return field_ms(text, LocalTimeMode.ALL), False
        try:
            return field_ms(text, LocalTimeMode.NONE), False
        except ValueError:  # it is local, relative or invalid
            return field_ms(text, LocalTimeMode.ALL), not has_zone(text)

    def _text_of(self, fields: Mapping[str, msgspec.Raw], name: str) -> str:
        """Return a field's text. A row's only such column may differ in case and outer spaces."""
        if self._is_rows and name not in fields:
            folded = name.strip().casefold()
            matches = [each for each in fields if each.strip().casefold() == folded]
            name = matches[0] if len(matches) == 1 else name
        return field_text(fields, name)

    def _note(self, kind: str, text: str) -> None:
        self._noted.add(kind)
        click.echo(f"cute: {text}", err=True)


def _counts_seconds(text: str) -> bool:
    return text.strip().replace(".", "", 1).isdigit() and looks_like_seconds(int(float(text)))
