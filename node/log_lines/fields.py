"""Conversion of a shipper's line to the JSON object that OTLP and `LogHandler` write.

This runs for every line, so common cases avoid function calls. Fractions keep their digits.
"""

from __future__ import annotations

import codecs
import json
import re
import time
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from msgspec import Raw

from cute_logger.common.log_levels import normalized_level
from cute_logger.common.log_lines import add_fields
from cute_logger.common.moments import timestamp_us
from cute_logger.common.units import KiB, MiB
from cute_logger.storage.batches.record import Row, row_size

from .unicode import valid_unicode

_NAMES: Final = (
    "@timestamp timestamp time ts @t isodate timereported datetime __realtime_timestamp"
    " date asctime",
    "levelname level_name level log.level loglevel log_level lvl @l severity_text severity"
    " syslogseverity PRIORITY",
    "logger logger_name loggername log.logger",
    "service service.name service_name app appname app_name application program programname"
    " syslog_identifier ident container_name _systemd_unit",
    "formattedmessage message msg short_message @m @mt log event",
)
"""Names of time, level, logger, service and message, by precedence. Lower case matches any case."""
_RANKS: Final = {
    name: (role, rank)
    for role, names in enumerate(_NAMES)
    for rank, name in enumerate(names.split())
}

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND: Final = timedelta(microseconds=1)
_DAY_US: Final = 86_400_000_000
EARLIEST_US: Final = 365 * _DAY_US
"""A device without a clock counts from 1970 when it boots."""
IGNORED: Final = b" \t\r\n\f\v\0\x1a\x1e"
"""White space; the holes of a truncated file; the end of a DOS file; JSON's record separator."""
_BRACE: Final = ord("{")
NAME_CHARS_MAX: Final = 250
"""Longest level or logger that becomes a header."""
_HEADERS_BYTES_MAX: Final = 8 * NAME_CHARS_MAX + len("levellogger")
_DECODED_BYTES_MAX: Final = 64 * KiB
"""Longest line whose nested values are decoded: they can take seventy times their size."""
_DEPTH_MAX: Final = 500
"""Nesting that is safe to decode and encode again, within Python's recursion limit."""
_FIELDS_MAX: Final = 100_000
_NAME_END: Final = re.compile(rb'"\s*+:')
_CONTINUATION: Final = bytes(range(0x80, 0xC0))
_CACHED_MAX: Final = 256
_CACHED_BYTES_MAX: Final = 16 * KiB
_KEPT_BYTES_MIN: Final = 40
"""Smallest size to which a value is cut; a time is shorter."""

_decode: Final = msgspec.json.Decoder(float_hook=Raw).decode
_decode_shallow: Final = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_text: Final = msgspec.json.Decoder(str).decode
_decode_numbers: Final = msgspec.json.Decoder(list[int]).decode
_encode: Final = msgspec.json.Encoder().encode


def _rename_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return an object's fields. slog, zap and pino repeat a name that a program uses too."""
    fields: dict[str, Any] = {}
    counts: dict[str, int] = {}
    for name, value in pairs:
        free = name
        while free in fields:
            count = counts[name] = counts.get(name, 0) + 1
            free = f"attribute.{name}" if count == 1 else f"attribute.{name}.{count}"
        fields[free] = value
    return fields


_decode_leniently: Final = json.JSONDecoder(
    object_pairs_hook=_rename_duplicates,
    strict=False,
    parse_constant=str,
    parse_float=Raw,
    parse_int=Raw,
).decode


class RowSink(Protocol):
    """The receiver of a converter's rows."""

    record_bytes_max: int
    counts: Counter[str]

    def add(self, row: Row) -> bool:
        """Add a row, and return True; False if it is too large."""


class _Layout(NamedTuple):
    """The names among a line's fields that may hold each standard field, by precedence."""

    time: list[str]
    level: list[str]
    logger: list[str]
    service: list[str]
    message: list[str]


class LineConverter:
    """A converter of one request's lines, which it adds to a packer and counts there."""

    def __init__(self, packer: RowSink, time_field: str | None, *, is_repeatable: bool) -> None:
        """With `is_repeatable`, a retry gives the same records: the leader sets arrival times."""
        self._packer, self._counts, self._time_field = packer, packer.counts, time_field
        now_us = time.time_ns() // 1000
        self._latest_us = now_us + _DAY_US
        self._arrival = None if is_repeatable else EPOCH + now_us * MICROSECOND
        self._arrival_ms = None if is_repeatable else now_us // 1000
        self._layouts: dict[tuple[str, ...], _Layout] = {}
        self._levels: dict[str, tuple[str | None, bool]] = {}
        """For each text, the level that it means, and whether it differs in more than case."""

    def add(self, raw: bytes, *, is_cut: bool = False) -> None:
        """Add a line, unless it is blank."""
        marks: list[str] = []
        if not raw.isascii():
            raw, is_valid = as_utf_8(raw.removeprefix(codecs.BOM_UTF8))
            marks += [] if is_valid else ["recoded"]
        if not (bare := raw.strip(IGNORED)):
            return
        line: dict[str, Any] = {"time": self._arrival}
        headers: dict[str, str] = {}
        ms, has_time = None, False
        if bare[0] == _BRACE and (fields := parse_fields(bare)) is not None:
            ms, has_time = self._extract(fields, len(bare), line, headers, marks)
        else:
            fields, line["message"] = {}, message_of(raw, bare, self._packer.record_bytes_max)
        is_undated = ms is None and not has_time and self._time_field is None
        if ms is None and not is_undated:
            marks.append("redated")
        if marks:
            line.update(dict.fromkeys(marks, True))
        if fields:
            add_fields(line, fields, "attribute")
        self._store(line, headers, ms, [*marks, "undated"] if is_undated else marks, raw, is_cut)

    def _extract(
        self,
        fields: dict[str, Any],
        size: int,
        line: dict[str, Any],
        headers: dict[str, str],
        marks: list[str],
    ) -> tuple[int | None, bool]:
        """Move the standard fields to `line`; return its time in ms, and whether it claims one."""
        if type(fields.get("log")) is dict or type(fields.get("service")) is dict:
            _flatten(fields)
        if type(fields.get("MESSAGE", "")) is not str and not _decode_journal_message(fields):
            marks[:] = ["recoded"]
        layout = self._layouts.get(tuple(fields)) or self._layout(fields, size)
        ms = self._extract_time(fields, layout.time, line)
        self._extract_fields(fields, layout, line, headers)
        return ms, bool(layout.time)

    def _store(
        self,
        line: dict[str, Any],
        headers: dict[str, str],
        ms: int | None,
        marks: list[str],
        raw: bytes,
        is_cut: bool,
    ) -> None:
        """Add the object of the line `raw` to the packer, and count its marks."""
        if line["time"] is None:
            del line["time"]
        value, packer = _encode(line), self._packer
        is_large = len(value) + _HEADERS_BYTES_MAX > (limit := packer.record_bytes_max)
        if is_cut or (is_large and row_size((None, value, headers, None)) > limit):
            room = limit - row_size((None, None, headers, None))
            value = self._shorten(line, headers, ms, raw, room) or value
            marks.append("cut")
        if packer.add((None, value, headers, ms or self._arrival_ms)):
            for mark in marks:
                self._counts[mark] += 1

    def _shorten(
        self, line: dict[str, Any], headers: dict[str, str], ms: int | None, raw: bytes, room: int
    ) -> bytes | None:
        """Encode a long line in `room` bytes; None if that is impossible."""
        return _encode_truncated(line, room) or _encode_truncated(
            as_text(line, raw[: self._packer.record_bytes_max]), room
        )

    def add_common_line(self, raw: bytes) -> bool:
        """Do what `add` does in less time; return False, and add nothing, for an unusual line.

        A usual one has a layout and a level that `add` has seen, one candidate for each standard
        field, and nothing to repair.
        """
        if len(raw) > _DEPTH_MAX and (len(raw) > _CACHED_BYTES_MAX or not _is_shallow(raw)):
            return False
        try:
            fields = _decode(raw)
            if (names := raw.count(b'":')) > len(fields) and _has_fewer_names(fields, names):
                return False
            (time_name,), (level_name,), loggers, services, (name,) = self._layouts[tuple(fields)]
            at, given, message = fields.pop(time_name), fields.pop(level_name), fields.pop(name)
            level, differs = self._levels[given]
        except (msgspec.DecodeError, ValueError, KeyError, TypeError):
            return False
        us = timestamp_us(at if type(at) is str else _encode(at).decode()) or 0
        is_text = type(message) is str and message and name != "log"
        if not (level and is_text and EARLIEST_US <= us <= self._latest_us) or "name" in fields:
            return False
        line = {"time": EPOCH + us * MICROSECOND, "level": level}
        headers = {"level": level}
        if differs:
            line["severity"] = given
        if loggers:
            line["logger"] = headers["logger"] = logger = fields.pop(loggers[0])
            if type(logger) is not str or not 0 < len(logger) <= NAME_CHARS_MAX or loggers[1:]:
                return False
        if services:
            line["service"] = service = fields.pop(services[0])
            if type(service) is not str or not service or services[1:]:
                return False
        line["message"] = message
        value, packer = _encode(line | fields), self._packer
        if "time" in fields or len(value) + _HEADERS_BYTES_MAX > packer.record_bytes_max:
            return False
        return packer.add((None, value, headers, us // 1000))

    def add_truncated(self, raw: bytes) -> None:
        """Add a line that is too long to read whole; an object keeps its first fields."""
        raw = (raw[:-3] + raw[-3:].rstrip(_CONTINUATION))[:-1]  # it may end within a character
        closed = raw[: _end_of_text(raw)] + b'"}'
        is_object = raw.startswith(b"{") and parse_fields(closed) is not None
        self.add(closed if is_object else raw, is_cut=True)

    def _extract_time(
        self, fields: dict[str, Any], names: list[str], line: dict[str, Any]
    ) -> int | None:
        """Move the first possible time from `fields` to `line`, and return it in ms."""
        for name in names:
            given = fields[name]
            us = timestamp_us(given if type(given) is str else _encode(given).decode())
            if us is not None and EARLIEST_US <= us <= self._latest_us:
                line["time"] = EPOCH + us * MICROSECOND
                del fields[name]
                return us // 1000
        return None

    def _layout(self, fields: dict[str, Any], size: int) -> _Layout:
        layout = _Layout([], [], [], [], [])
        ranked = ((_RANKS.get(name) or _RANKS.get(name.lower()), name) for name in fields)
        for (role, _), name in sorted((rank, name) for rank, name in ranked if rank):
            if name != self._time_field:
                layout[role].append(name)
        if self._time_field is not None:
            layout.time[:] = [self._time_field] if self._time_field in fields else []
        if "name" in fields and "levelname" in fields and self._time_field != "name":
            layout.logger.append("name")  # Python's `logging`
        if len(self._layouts) < _CACHED_MAX and size <= _CACHED_BYTES_MAX:
            self._layouts[tuple(fields)] = layout
        return layout

    def _normalize_level(self, text: str) -> tuple[str | None, bool]:
        level = normalized_level(text)
        found = level, text.upper() != level
        if len(self._levels) < _CACHED_MAX and len(text) <= NAME_CHARS_MAX:
            self._levels[text] = found
        return found

    def _extract_fields(
        self, fields: dict[str, Any], layout: _Layout, line: dict[str, Any], headers: dict[str, str]
    ) -> None:
        """Move level, logger, service and message from `fields` to `line`."""
        _, levels, loggers, services, messages = layout
        for name in levels:
            given = fields[name]
            text = given if type(given) is str else _encode(given).decode()
            level, differs = self._levels.get(text) or self._normalize_level(text)
            if level:
                line["level"] = headers["level"] = level
                del fields[name]
                if differs:
                    line["severity"] = given
                    if len(text) == 2 and "name" in fields and "name" not in loggers:  # pino
                        services = [*services, "name"]
                break
        else:
            if unknown := _pop_text(fields, [name for name in levels if name != "PRIORITY"]):
                line["level"] = unknown = unknown.upper()
                if len(unknown) <= NAME_CHARS_MAX:
                    headers["level"] = unknown
        if loggers and (logger := _pop_text(fields, loggers)):
            line["logger"] = logger
            if len(logger) <= NAME_CHARS_MAX:
                headers["logger"] = logger
        if services and (service := _pop_text(fields, services)):
            line["service"] = service
        had_log = "log" in fields
        if message := _pop_text(fields, messages):
            is_from_docker = had_log and "log" not in fields  # which keeps the end of the line
            line["message"] = message.rstrip("\r\n") if is_from_docker else message


def _decode_journal_message(fields: dict[str, Any]) -> bool:
    """Turn journald's array of bytes into text; return False if that was not UTF-8."""
    with suppress(msgspec.DecodeError, ValueError):
        text, is_valid = as_utf_8(bytes(_decode_numbers(_encode(fields["MESSAGE"]))))
        fields["MESSAGE"] = text.decode()
        return is_valid
    return True


def _pop_text(fields: dict[str, Any], names: list[str]) -> str | None:
    """Remove and return the first of these fields that is a string and not empty."""
    for name in names:
        if type(text := fields[name]) is str and text:
            del fields[name]
            return text
    return None


def _flatten(fields: dict[str, Any]) -> None:
    """Give the members of the objects `log` and `service` dotted names; ECS allows both."""
    for name in ("log", "service"):
        if type(members := fields.get(name)) is dict and members:
            del fields[name]
            dotted = {f"{name}.{each}": value for each, value in members.items()}
            add_fields(fields, dotted, "attribute")


def as_utf_8(raw: bytes) -> tuple[bytes, bool]:
    """Return a line in UTF-8, and whether it already was.

    It is read as Windows-1252, unless it has characters of UTF-8 too, as one that was cut has.
    """
    try:
        raw.decode()
    except UnicodeDecodeError as error:
        is_cut = error.end == len(raw) > error.start + 1
        is_mixed = is_cut or not raw.decode(errors="ignore").isascii()
        return raw.decode("utf-8" if is_mixed else "cp1252", "replace").encode(), False
    return raw, True


def parse_fields(text: bytes) -> dict[str, Any] | None:
    """Return the fields of text that begins with a brace; None unless it is a JSON object."""
    try:
        if len(text) <= _DEPTH_MAX or (len(text) <= _DECODED_BYTES_MAX and _is_shallow(text)):
            fields: dict[str, Any] = _decode(text)
            if (names := text.count(b'":')) > len(fields) and _has_fewer_names(fields, names):
                fields = _decode_leniently(text.decode())
            return fields
    except (msgspec.DecodeError, ValueError):
        pass
    if next(islice(_NAME_END.finditer(text), _FIELDS_MAX, None), None):
        return None
    text = valid_unicode(text)
    with suppress(msgspec.DecodeError, RecursionError):
        fields = _decode_shallow(msgspec.json.format(text, indent=-1))  # records have one line
        return {
            name: _decode(raw) if _is_needed(name, raw) else raw for name, raw in fields.items()
        }
    # Loggers write NaN and control characters, and a piece of an array ends in a comma.
    with suppress(ValueError):
        if len(text) <= MiB and text.count(b",") <= _FIELDS_MAX and _is_shallow(text):
            return _decode_leniently(text.decode().removesuffix(","))  # type: ignore[no-any-return]
    return None


def _has_fewer_names(fields: dict[str, Any], count: int) -> bool:
    """Return whether decoding has dropped duplicates from `count` names, nested ones included."""
    return _encode(fields).count(b'":') < count


def _end_of_text(raw: bytes) -> int:
    """Return a place near the end of a JSON string's beginning that is not within an escape."""
    if (at := raw.rfind(b"\\", -6)) < 0:
        return len(raw)
    return at - (at - len(raw[:at].rstrip(b"\\"))) % 2


def _is_shallow(text: bytes) -> bool:
    return text.count(b"[") + text.count(b"{") <= _DEPTH_MAX


def _is_needed(name: str, value: Raw) -> bool:
    """Return whether a value of a long line is a string, or small and may be a standard field."""
    is_text = memoryview(value)[0] == ord('"')
    return is_text or (
        name in _RANKS and len(value) <= _CACHED_BYTES_MAX and _is_shallow(bytes(value))
    )


def message_of(raw: bytes, bare: bytes, bytes_max: int) -> str:
    """Return the text of a line that is not an object; a JSON string loses its quotes."""
    if bare[0] == bare[-1] == ord('"'):
        with suppress(msgspec.DecodeError):
            return _decode_text(valid_unicode(bare))
    return raw.lstrip(b"\0").rstrip(b"\r")[:bytes_max].decode(errors="ignore")


def as_text(line: dict[str, Any], raw: bytes) -> dict[str, Any]:
    """Return a line with so many fields that their names alone are too long, as a message."""
    kept = ("time", "level", "logger", "service", "redated", "recoded")
    return {name: line[name] for name in kept if name in line} | {
        "message": raw.decode(errors="ignore")
    }


def _encode_truncated(line: dict[str, Any], bytes_max: int) -> bytes | None:
    """Encode a line in `bytes_max`, with its longest values cut equally; None if it cannot be."""
    marked: dict[str, Any] = {"time": line["time"]} if "time" in line else {}
    marked["cut"] = True
    add_fields(marked, {name: value for name, value in line.items() if name != "time"}, "attribute")
    values = {name: _encode(value) for name, value in marked.items()}
    sizes = sorted(map(len, values.values()), reverse=True)
    room = bytes_max - (len(_encode(marked)) - sum(sizes))
    while sizes and sizes[-1] * len(sizes) <= room:
        room -= sizes.pop()
    if (size_max := room // len(sizes) if sizes else bytes_max) < _KEPT_BYTES_MIN:
        return None
    for name, value in values.items():
        if len(value) > size_max:
            marked[name] = _truncate_value(value, size_max)
    return _encode(marked)


def _truncate_value(value: bytes, bytes_max: int) -> Raw:
    """Return as much of a JSON value as fits in a string of `bytes_max`."""
    if value[0] != ord('"'):
        value = _encode(value[:bytes_max].decode(errors="ignore"))
    end = min(bytes_max, len(value)) - 1
    while True:
        try:
            _decode_text(text := value[:end] + b'"')
        except (msgspec.DecodeError, UnicodeError):  # in the middle of a character or an escape
            end -= 1
        else:
            return Raw(text)
