"""Conversion of joined entries to records, with the fields that only `cute ship` adds."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import msgspec

from cute_logger.client.errors import RecordTooLarge
from cute_logger.common.log_lines import add_fields
from cute_logger.node.log_lines.fields import StandardFields
from cute_logger.node.log_lines.formats import CRASH
from cute_logger.node.log_lines.parsing import Entry
from cute_logger.node.log_lines.recognition import EntryConverter
from cute_logger.node.log_lines.rows import (
    EPOCH,
    MICROSECOND,
    NAME_CHARS_MAX,
    LogLine,
    RowWriter,
    as_text,
)
from cute_logger.node.log_lines.times import Clock

from .access_logs import add_request
from .entries import Batch, Source
from .exceptions import TRACEBACK_FIELDS, exception_type
from .prefixes import CERTAIN_PREFIX

_PIECE_BYTES_MIN: Final = 64
_SEVERE_WORDS: Final = (b"ERR(?:OR?)?", b"WARN(?:I|ING)?", b"CRIT(?:I|ICAL)?", b"FATAL", b"SEVERE")
_SEVERE_COLUMN: Final = rb" ?(?i:error|warn|warning|critical|fatal) *+[\]>|-]"
_SEVERE: Final = re.compile(
    b"|".join(
        [word + b"(?![A-Za-z_])" for word in _SEVERE_WORDS]
        + [edge + _SEVERE_COLUMN for edge in (rb"\[", b"<", rb"\|", b"-")]
    )
)
"""A level from WARNING up, in capitals or in a column. The search is fast because each branch
begins with a literal."""
_LEVEL_BYTES_MAX: Final = 200
"""Length of a line's beginning in which an unknown format may have its level."""


class RecordBuilder:
    """A converter of one input's entries, which adds them to a batch."""

    def __init__(self, batch: Batch, source: Source, file: str | None, clock: Clock) -> None:
        self._source = source
        self._clock = clock
        self._previous_ms: int | None = None
        names = {"host": source.host, "file": file}
        self._names = {k: v.encode(errors="replace").decode() for k, v in names.items() if v}
        self._converter = EntryConverter(StandardFields(), clock)
        spread = partial(_spread, self._names, source.fields, batch.record_bytes_max)
        self._writer = RowWriter(batch, is_repeatable=not source.has_arrival_times, shorten=spread)

    def add(
        self, entry: Entry, message_fields: dict[str, Any] | None = None, is_cut: bool = False
    ) -> None:
        """Add an entry, unless it is blank. No step displaces a field of an earlier one.

        `message_fields` is given for an object whose message is a program's line, as in the
        journal. It has the fields that were parsed from that line.
        """
        if not (line := self._converter.convert(entry)):
            return
        source = self._source
        fields = line.fields
        add_fields(fields, self._names, "ship")
        if message_fields:
            _add_defaults(fields, message_fields)
        if type(text := fields.get("message")) is str:
            for pattern in source.patterns:
                self._add_match(entry, pattern(text), line)
            if entry.fields is None or message_fields is not None:
                self._add_text_fields(entry, text, fields)
        if entry.fields is not None or entry.wrapper or source.patterns:
            self._read_traceback_fields(fields)
        if source.fields or source.patterns:
            self._add_given_fields(line)
        if entry.origin:
            _add_defaults(fields, entry.origin)
        if "level" not in fields and (prefix := CERTAIN_PREFIX.match(entry.raw)):
            self._add_stated_level(entry.raw[prefix.end() :], line)
        if "level" not in fields or entry.is_recoded:
            self._report_doubts(entry, fields)
        if source.dates_by_file:
            self._date_by_file(line)
        self._writer.write(line, is_cut)

    def _report_doubts(self, entry: Entry, fields: dict[str, Any]) -> None:
        source = self._source
        may_lack_level = "level" not in fields and "status" not in fields  # a request has none
        if (
            may_lack_level
            and source.on_missed_level
            and _SEVERE.search(entry.raw, 0, _LEVEL_BYTES_MAX)
        ):
            source.on_missed_level()
        if entry.is_recoded and source.on_invalid_text:
            source.on_invalid_text()

    def _add_match(self, entry: Entry, found: dict[str, Any], line: LogLine) -> None:
        """Add the fields that a pattern has found."""
        may_date = "time" in found and "undated" in line.marks
        if may_date and self._converter.read_time(entry, found, "time", line):
            line.marks.remove("undated")
            found.pop("time", None)
        new = {name: value for name, value in found.items() if line.fields.get(name) != value}
        add_fields(line.fields, new, "pattern")

    def _add_text_fields(self, entry: Entry, text: str, fields: dict[str, Any]) -> None:
        """Add the fields of a request, a traceback and syslog."""
        header = entry.header
        if '" ' in text:
            has_prefix = entry.fields is not None or bool(header or entry.wrapper or entry.origin)
            add_request(fields, text, self._source.fields, has_prefix)
        may_be_crash = "level" in fields and not (header and header.level)
        if "\n" in text or (may_be_crash and CRASH.match(entry.raw)):
            self._add_exception_type(fields, text)
        if header and header.host:
            fields.setdefault("syslog.host", header.host)

    def _read_traceback_fields(self, fields: dict[str, Any]) -> None:
        for name in TRACEBACK_FIELDS:
            if name in fields and type(fields[name]) is str:
                self._add_exception_type(fields, fields[name])

    def _add_exception_type(self, fields: dict[str, Any], text: str) -> None:
        if "exception.type" not in self._source.fields and (name := exception_type(text)):
            fields.setdefault("exception.type", name)

    def _add_given_fields(self, line: LogLine) -> None:
        """Add the fields of `--field`, and the headers for those and for a pattern's."""
        _add_defaults(line.fields, self._source.fields)
        for name in ("level", "logger"):
            if type(value := line.fields.get(name)) is str and 0 < len(value) <= NAME_CHARS_MAX:
                line.headers.setdefault(name, value)

    def _add_stated_level(self, raw: bytes, line: LogLine) -> None:
        if level := self._converter.stated_level(raw):
            line.fields["level"] = line.headers["level"] = level

    def _date_by_file(self, line: LogLine) -> None:
        if line.ms is None:
            written_ms = max(1, int(self._clock.written_at * 1000))
            line.ms = min(self._previous_ms or written_ms, written_ms)
            line.fields["time"] = EPOCH + line.ms * 1000 * MICROSECOND
        self._previous_ms = line.ms


def _add_defaults(fields: dict[str, Any], defaults: Mapping[str, Any]) -> None:
    for name, value in defaults.items():
        fields.setdefault(name, value)


def _spread(
    names: dict[str, str], given: Mapping[str, Any], limit: int, line: LogLine, room: int
) -> list[bytes]:
    """Encode a long line's text in pieces of `room` bytes. Raises RecordTooLarge."""
    piece = {k: v for k, v in as_text(line.fields, b"").items() if len(str(v)) <= _PIECE_BYTES_MIN}
    piece |= {"cut": True, **names}
    piece |= {k: v for k, v in given.items() if line.fields.get(k) is v}
    size = room - len(msgspec.json.encode(piece))
    if size < _PIECE_BYTES_MIN:
        raise RecordTooLarge(f"the stream's max.message.bytes, {limit}, is too small for logs")
    text = line.raw.decode()
    values = []
    at = 0
    while at < len(text):
        value = msgspec.json.encode(piece | {"message": text[at : at + size]})
        if len(value) > room:
            size = size * 3 // 4
        else:
            values.append(value)
            at += size
    return values
