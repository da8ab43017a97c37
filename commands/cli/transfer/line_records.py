"""Conversion of `cute produce` input lines to records, with warnings about suspicious input."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping
from typing import Final

import click
from msgspec.structs import replace

from cute_logger.client.record import Record
from cute_logger.node.json_fields import raw_fields
from cute_logger.node.log_lines.unicode import as_utf_8

from ...formats.csv_layout import columns_in
from ...formats.detection import is_exported_record, is_multiline_json
from ..shared.output import escape_controls
from .fields import FieldExtractor
from .lines import suggested_command

_KEY_SAMPLE_LINES: Final = 20
_ESCAPE: Final = re.compile(r"\\(?:[tnr0]|x[0-9a-fA-F]{2})")


class LineRecords:
    """A converter of lines to records, in order. Each warning goes to stderr once."""

    def __init__(
        self,
        separator: bytes | None,
        fields: FieldExtractor | None,
        file: str,
        *,
        is_raw: bool,
        key: bytes | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Set up for the input `file`. With `separator` a line is KEY SEPARATOR VALUE, with
        `fields` a JSON object. Every record gets `key` and `headers`.
        """
        self.forms: list[str] = []
        """Names of the input encodings that were decoded, such as gzip; filled by `read_lines`."""
        self._separator = separator
        self._fields = fields
        self._key = key
        self._headers = headers
        self._has_checked_export = False
        self._has_checked_key = False
        self._file = file
        self._is_raw = is_raw
        self._is_windows: bool | None = None
        """Whether most of the first lines end with b"\\r\\n" (those within a field of CSV do not);
        None before the first line."""
        self._has_return = False
        """Whether the first carriage return was reported."""
        self._tells_empty = separator is None and fields is None
        """True if empty lines become records and the warning about the first one is still to be
        printed.
        """
        self._count = 0
        self._keyless = 0
        self._blank = 0
        """Number of blank lines that were skipped because `--key-sep` is in use."""

    def convert(self, lines: list[bytes]) -> list[Record | bytes | str]:
        if lines and not self._has_checked_export:
            self._warn_of_export(lines[0])
        records = self._parse(lines)
        if not self._headers:
            return records
        return [
            replace(each if isinstance(each, Record) else Record(each), headers=self._headers)
            for each in records
        ]

    def _parse(self, lines: list[bytes]) -> list[Record | bytes | str]:
        if not self._is_raw:
            lines = self._as_text(lines)
        if self._separator is not None:
            return self._split_keys(lines, self._separator)
        if self._key is not None and not self._has_checked_key:
            self._warn_of_field_as_key(lines, os.fsdecode(self._key))
        numbered = enumerate(lines, self._count + 1)
        self._count += len(lines)
        if self._fields is None:
            return [*lines] if self._key is None else [Record(line, self._key) for line in lines]
        records = (
            _record_of(self._fields, line, number) for number, line in numbered if line.strip()
        )
        if self._key is None:
            return [*records]
        return [replace(record, key=self._key) for record in records]

    def finish(self) -> None:
        """Report on stderr the total numbers of lines without a separator and of skipped blank
        lines.
        """
        if self._keyless > 1:
            _print_note(f"{self._keyless} lines had no separator: their records have no key")
        if self._blank:
            _print_note(f"skipped {self._blank} blank line{'s' if self._blank > 1 else ''}")

    def _as_text(self, lines: list[bytes]) -> list[bytes]:
        if self._is_windows is None:
            self._is_windows = sum(line.endswith(b"\r") for line in lines) * 2 > len(lines)
            self._warn_of_rows(lines)
            undone = [*self.forms, *(["Windows line ends"] if self._is_windows else [])]
            if undone:
                _print_note(
                    f"removed from the input: {', '.join(undone)}; use --raw to keep every byte"
                )
        if self._is_windows:
            lines = [line.removesuffix(b"\r") for line in lines]
        if not self._has_return and b"\r" in b"\n".join(lines):  # ten times as fast as each line
            self._has_return = True
            odd = next(index for index, line in enumerate(lines) if b"\r" in line)
            _print_note(
                f"line {self._count + odd + 1} has a carriage return, which its record keeps"
            )
        if self._tells_empty and b"" in lines:
            self._tells_empty = False
            _print_note(
                f"line {self._count + lines.index(b'') + 1} is empty and becomes an empty record"
            )
        return lines

    def _warn_of_rows(self, lines: list[bytes]) -> None:
        is_named = self._file.lower().endswith((".csv", ".csv.gz"))
        is_csv = is_named or (
            len(lines) > 1 and columns_in(lines[0]) and set(b",;\t|") & {*lines[0]} & {*lines[1]}
        )
        is_json = is_multiline_json(lines)
        if (is_csv or is_json) and self._separator is None:
            form, parts = ("multi-line JSON", "values") if is_json else ("CSV", "rows")
            _print_note(
                f"this looks like {form}. Each line becomes a record; to parse {parts} instead:\n "
                f" {suggested_command(self._file, [])} --rows"
            )

    def _warn_of_export(self, first_line: bytes) -> None:
        self._has_checked_export = True
        if is_exported_record(first_line):
            _print_note(
                "this looks like the output of `cute export`, and each whole line becomes a value."
                " To keep the records' values, keys, headers and times, use `cute import` instead"
            )

    def _warn_of_field_as_key(self, lines: list[bytes], key: str) -> None:
        """Name `--key-field` if the first rows or JSON lines have a field called `key`."""
        sample = [line for line in lines[:_KEY_SAMPLE_LINES] if line.strip()]
        self._has_checked_key = bool(sample)
        for name in (name for line in sample for name in raw_fields(line) or ()):
            if name.strip().casefold() == key.strip().casefold():
                note = (
                    f"--key gives every record the key {key!r}; to take each key from that field,"
                    f" use --key-field {shlex.quote(name)}"
                )
                _print_note(escape_controls(note))
                return

    def _split_keys(self, lines: list[bytes], separator: bytes) -> list[Record | bytes | str]:
        records: list[Record | bytes | str] = []
        for line in lines:
            self._count += 1
            key, found, value = line.partition(separator)
            if found:
                records.append(Record(value, key=key))
            elif line.strip():
                self._keyless += 1
                if self._keyless == 1:
                    _print_note(f"line {self._count} has no separator: its record has no key")
                records.append(line)
            else:
                self._blank += 1
        return records


def _record_of(fields: FieldExtractor, line: bytes, number: int) -> Record:
    try:
        return fields.record_of(line, number)
    except click.ClickException as error:
        if as_utf_8(line)[1]:
            raise
        advice = "the line is not UTF-8, so add --rows and --encoding"
        raise click.ClickException(f"{error.message}; {advice}") from error


def parse_separator(text: str) -> bytes:
    """Return what `--key-sep` names: shells pass \\t as two characters. Raises click.UsageError."""
    separator = os.fsencode(_ESCAPE.sub(lambda found: _unescape(found[0]), text))
    if not separator:
        raise click.UsageError("--key-sep: must not be empty")
    if b"\n" in separator:
        raise click.UsageError("--key-sep: must not contain a newline, which ends the record")
    return separator


def _unescape(escape: str) -> str:
    return escape.encode().decode("unicode_escape")


def _print_note(text: str) -> None:
    click.echo(f"cute: {text}", err=True)
