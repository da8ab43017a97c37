"""`--key-field` and `--time-field`: a record's key and time from the fields of its JSON value."""

from __future__ import annotations

from collections.abc import Mapping

import click
import msgspec

from cute_logger.client import Record
from cute_logger.common.moments import LocalTimeMode, looks_like_seconds, moment_text, timestamp_us
from cute_logger.common.written_dates import DateOrder
from cute_logger.node.json_fields import field_ms, field_text, raw_fields

from ...formats.date_column import ORDER_TEXTS, DateColumn
from ..option_types import has_zone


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

    def record_of(self, line: bytes, number: int) -> Record:
        """Return a record whose value is `line`, unchanged. Raises click.ClickException."""
        place = f"{self._unit} {number}"
        if (fields := raw_fields(line)) is None:
            hint = "" if self._is_rows else "; use --rows for CSV, arrays and multi-line JSON"
            raise click.ClickException(f"{place} is not a JSON object{hint}")
        try:
            return Record(
                line, self._extract_key(fields, place), timestamp=self._extract_time(fields)
            )
        except ValueError as error:
            raise click.ClickException(f"{place}: {error}") from error

    def _extract_key(self, fields: Mapping[str, msgspec.Raw], place: str) -> bytes | None:
        if self._key_field is None:
            return None
        key = self._text_of(fields, self._key_field)
        if not key:
            self._warn_once(
                "key", f"{self._key_field} is empty in {place}: such records have no key"
            )
        return key.encode() or None

    def _extract_time(self, fields: Mapping[str, msgspec.Raw]) -> int | None:
        if self._time_field is None:
            return None
        given, known_order = self._text_of(fields, self._time_field), self._dates.order
        text = self._dates.rewrite(given)
        ms = field_ms(text, LocalTimeMode.ALL)
        if known_order is None and (order := self._dates.order):
            self._warn_once("order", f"dates are read with the {ORDER_TEXTS[order]}, as in {given}")
        is_number = text.strip().replace(".", "", 1).isdigit()
        if is_number and looks_like_seconds(int(float(text))):
            self._warn_once("seconds", f"{text} is read as seconds: {moment_text(ms)}")
        elif not (is_number or "zone" in self._noted or timestamp_us(text) or has_zone(text)):
            self._warn_once("zone", f"times without a zone are local: {given} is {moment_text(ms)}")
        return ms

    def _text_of(self, fields: Mapping[str, msgspec.Raw], name: str) -> str:
        """Return a field's text. A row's only such column may differ in case and outer spaces."""
        if self._is_rows and name not in fields:
            folded = name.strip().casefold()
            matches = [each for each in fields if each.strip().casefold() == folded]
            name = matches[0] if len(matches) == 1 else name
        return field_text(fields, name)

    def _warn_once(self, kind: str, text: str) -> None:
        if kind not in self._noted:
            self._noted.add(kind)
            click.echo(f"cute: {text}", err=True)
