"""Conversion of a shipper's line to the JSON object that OTLP and `LogHandler` write.

This runs for every line, so common cases avoid function calls. Fractions keep their digits.
"""

from __future__ import annotations

import codecs
import json
import re
import time
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Raw

from cute_logger.common.log_levels import normalized_level
from cute_logger.common.log_lines import add_fields
from cute_logger.common.moments import timestamp_us
from cute_logger.common.units import KiB, MiB

from .rows import EPOCH, HEADERS_BYTES_MAX, MICROSECOND, NAME_CHARS_MAX, LogLine, RowSink, RowWriter
from .unicode import as_utf_8, quote_byte_escapes, valid_unicode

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

_DAY_US: Final = 86_400_000_000
EARLIEST_US: Final = 365 * _DAY_US
"""A device without a clock counts from 1970 when it boots."""
IGNORED: Final = b" \t\r\n\f\v\0\x1a\x1e"
"""White space; the holes of a truncated file; the end of a DOS file; JSON's record separator."""
_BRACE: Final = ord("{")
_DECODED_BYTES_MAX: Final = 64 * KiB
"""Longest line whose nested values are decoded: they can take seventy times their size."""
_DEPTH_MAX: Final = 500
"""Nesting that is safe to decode and encode again, within Python's recursion limit."""
_FIELDS_MAX: Final = 100_000
_NAME_END: Final = re.compile(rb'"\s*+:')
_CONTINUATION: Final = bytes(range(0x80, 0xC0))
_CACHED_MAX: Final = 256
_CACHED_BYTES_MAX: Final = 16 * KiB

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


class _Layout(NamedTuple):
    """The names among a line's fields that may hold each standard field, by precedence."""

    time: list[str]
    level: list[str]
    logger: list[str]
    service: list[str]
    message: list[str]


class StandardFields:
    """A finder of the time, level, logger, service and message among an object's fields."""

    def __init__(self, time_field: str | None = None) -> None:
        self.time_field = time_field
        self.latest_us = time.time_ns() // 1000 + _DAY_US
        """The latest time that a line may have."""
        self.layouts: dict[tuple[str, ...], _Layout] = {}
        self.levels: dict[str, tuple[str | None, bool]] = {}
        """For each text, the level that it means, and whether it differs in more than case."""

    def prepare(self, fields: dict[str, Any], size: int, line: LogLine) -> _Layout:
        """Normalize the fields of ECS and journald, and return the object's layout."""
        if type(fields.get("log")) is dict or type(fields.get("service")) is dict:
            _flatten(fields)
        if type(fields.get("MESSAGE", "")) is not str and not _decode_journal_message(fields):
            line.marks = ["recoded"]
        return self.layouts.get(tuple(fields)) or self._find_layout(fields, size)

    def move_time(self, fields: dict[str, Any], name: str, line: LogLine) -> bool:
        """Move a field to `line` as its time; return False if it is not a possible time."""
        given = fields[name]
        us = timestamp_us(given if type(given) is str else _encode(given).decode())
        if us is None or not EARLIEST_US <= us <= self.latest_us:
            return False
        line.fields["time"] = EPOCH + us * MICROSECOND
        line.ms = us // 1000
        del fields[name]
        return True

    def layout(self, fields: dict[str, Any], size: int) -> _Layout:
        """Return the candidates for each standard field, in a line of `size` bytes."""
        return self.layouts.get(tuple(fields)) or self._find_layout(fields, size)

    def _find_layout(self, fields: dict[str, Any], size: int) -> _Layout:
        layout = _Layout([], [], [], [], [])
        ranked = ((_RANKS.get(name) or _RANKS.get(name.lower()), name) for name in fields)
        for (role, _), name in sorted((rank, name) for rank, name in ranked if rank):
            if name != self.time_field:
                layout[role].append(name)
        if self.time_field is not None:
            layout.time[:] = [self.time_field] if self.time_field in fields else []
        if "name" in fields and "levelname" in fields and self.time_field != "name":
            layout.logger.append("name")  # Python's `logging`
        if len(self.layouts) < _CACHED_MAX and size <= _CACHED_BYTES_MAX:
            self.layouts[tuple(fields)] = layout
        return layout

    def _normalize_level(self, text: str) -> tuple[str | None, bool]:
        if len(text) > NAME_CHARS_MAX:
            return None, True
        level = normalized_level(text)
        found = level, text.upper() != level
        if len(self.levels) < _CACHED_MAX:
            self.levels[text] = found
        return found

    def move_fields(
        self, fields: dict[str, Any], layout: _Layout, line: dict[str, Any], headers: dict[str, str]
    ) -> None:
        """Move level, logger, service and message from `fields` to `line`."""
        _, levels, loggers, services, messages = layout
        for name in levels:
            given = fields[name]
            text = given if type(given) is str else _encode(given).decode()
            level, differs = self.levels.get(text) or self._normalize_level(text)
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
                is_name = len(unknown) <= NAME_CHARS_MAX
                line["level"] = unknown = unknown.upper() if is_name else unknown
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


class LineConverter:
    """A converter of one request's lines, which it adds to a packer and counts there."""

    def __init__(self, packer: RowSink, time_field: str | None, *, is_repeatable: bool) -> None:
        self._packer = packer
        self._standard = StandardFields(time_field)
        self._writer = RowWriter(packer, is_repeatable=is_repeatable)

    def add(self, raw: bytes, *, is_cut: bool = False) -> None:
        """Add a line, unless it is blank."""
        marks: list[str] = []
        if not raw.isascii():
            raw, is_valid = as_utf_8(raw.removeprefix(codecs.BOM_UTF8))
            marks += [] if is_valid else ["recoded"]
        if not (bare := raw.strip(IGNORED)):
            return
        if marks:
            bare = quote_byte_escapes(bare)
        standard = self._standard
        line = LogLine(raw, {"time": None}, {}, marks)
        claims_time = standard.time_field is not None
        fields = parse_fields(bare) if bare[0] == _BRACE else None
        if fields is None:
            line.fields["message"] = message_of(raw, bare, self._packer.record_bytes_max)
        else:
            layout = standard.prepare(fields, len(bare), line)
            for name in layout.time:
                claims_time = True
                if standard.move_time(fields, name, line):
                    break
            standard.move_fields(fields, layout, line.fields, line.headers)
        finish_line(line, fields, claims_time)
        self._writer.write(line, is_cut)

    def add_common_line(self, raw: bytes) -> bool:
        """Do what `add` does in less time; return False, and add nothing, for an unusual line.

        A usual one has a layout and a level that `add` has seen, one candidate for each standard
        field, and nothing to repair.
        """
        if len(raw) > _DEPTH_MAX and (len(raw) > _CACHED_BYTES_MAX or not _is_shallow(raw)):
            return False
        standard = self._standard
        try:
            fields = _decode(raw)
            if (names := raw.count(b'":')) > len(fields) and _has_fewer_names(fields, names):
                return False
            (time_name,), (level_name,), loggers, services, (name,) = standard.layouts[
                tuple(fields)
            ]
            at, given, message = fields.pop(time_name), fields.pop(level_name), fields.pop(name)
            level, differs = standard.levels[given]
        except msgspec.DecodeError, ValueError, KeyError, TypeError:
            return False
        us = timestamp_us(at if type(at) is str else _encode(at).decode()) or 0
        is_text = type(message) is str and message and name != "log"
        if not (level and is_text and EARLIEST_US <= us <= standard.latest_us) or "name" in fields:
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
        if "time" in fields or len(value) + HEADERS_BYTES_MAX > packer.record_bytes_max:
            return False
        return packer.add((None, value, headers, us // 1000))


def finish_line(line: LogLine, other_fields: dict[str, Any] | None, claims_time: bool) -> None:
    """Add the line's marks after its standard fields, and then its other fields."""
    if line.ms is None and claims_time:
        line.marks.append("redated")
    for mark in line.marks:
        line.fields[mark] = True
    if line.ms is None and not claims_time:
        line.marks.append("undated")  # counted, but not stored
    if other_fields:
        add_fields(line.fields, other_fields, "attribute")


def close_truncated(raw: bytes) -> bytes:
    """Return the beginning of a line in a form that parses; an object keeps its first fields."""
    raw = (raw[:-3] + raw[-3:].rstrip(_CONTINUATION))[:-1]  # it may end within a character
    closed = raw[: _end_of_text(raw)] + b'"}'
    is_object = raw.startswith(b"{") and parse_fields(closed) is not None
    return closed if is_object else raw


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


def parse_fields(text: bytes) -> dict[str, Any] | None:
    """Return the fields of text that begins with a brace; None unless it is a JSON object."""
    try:
        if len(text) <= _DEPTH_MAX or (len(text) <= _DECODED_BYTES_MAX and _is_shallow(text)):
            fields: dict[str, Any] = _decode(text)
            if (names := text.count(b'":')) > len(fields) and _has_fewer_names(fields, names):
                fields = _decode_leniently(text.decode())
            return fields
    except msgspec.DecodeError, ValueError:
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
