"""`--key-field` and `--time-field`: a record's key and time from the fields of its JSON value."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import click
import msgspec

from cute_logger.client import Record
from cute_logger.common.moments import LocalTimeMode, looks_like_seconds, moment_text, timestamp_us
from cute_logger.node.json_fields import field_ms, field_text, raw_fields

from ..option_types import has_zone

_YEAR_FIRST: Final = re.compile(r"\s*(\d{4})([-/.])(\d\d?)\2(\d\d?)(?:[T ]+(\d\d?)(:.*))?\s*")


class FieldExtractor:
    """A converter of JSON objects to records. Each kind of note goes to stderr once."""

    def __init__(self, key_field: str | None, time_field: str | None, *, is_rows: bool) -> None:
        self._key_field = key_field
        self._time_field = time_field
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
        text = _with_iso_date(self._text_of(fields, self._time_field))
        ms = field_ms(text, LocalTimeMode.ALL)
        is_number = text.strip().replace(".", "", 1).isdigit()
        if is_number and looks_like_seconds(int(float(text))):
            self._warn_once("seconds", f"{text} is read as seconds: {moment_text(ms)}")
        elif not (is_number or "zone" in self._noted or timestamp_us(text) or has_zone(text)):
            self._warn_once("zone", f"times without a zone are local: {text} is {moment_text(ms)}")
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


def _with_iso_date(text: str) -> str:
    """Rewrite a time such as 2026/1/31 9:00 as ISO 8601: with the year first, it is unambiguous."""
    is_iso = text[4:5] == text[7:8] == "-" and text[13:14] == ":"
    if is_iso or not (found := _YEAR_FIRST.fullmatch(text)):
        return text
    year, _, month, day, hour, rest = found.groups()
    date = f"{year}-{month:0>2}-{day:0>2}"
    return f"{date} {hour:0>2}{rest}" if hour else date
