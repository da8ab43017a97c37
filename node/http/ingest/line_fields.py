"""Conversion of a shipper's line to the JSON object that OTLP and `LogHandler` write.

Only the fields that are looked for are decoded; all other values are copied as they were written.
"""

from __future__ import annotations

import codecs
import json
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Raw

from cute_logger.common.log_levels import normalized_level
from cute_logger.common.log_lines import add_fields
from cute_logger.common.moments import timestamp_us
from cute_logger.common.units import KiB
from cute_logger.storage.batches.record import row_size

from .batches import Packer
from .otlp_messages import valid_unicode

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
_NESTED: Final = ("log", "service")
"""Objects whose members ECS also writes with dotted names."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_DAY_US: Final = 86_400_000_000
_EARLIEST_US: Final = 365 * _DAY_US
"""A device without a clock counts from 1970 when it boots."""
_IGNORED: Final = b" \t\r\n\f\v\0\x1a\x1e"
"""White space; the holes of a truncated file; the end of a DOS file; JSON's record separator."""
_NAME_CHARS_MAX: Final = 250
"""Longest level or logger that becomes a header."""
_HEADERS_BYTES_MAX: Final = 8 * _NAME_CHARS_MAX + len("levellogger")
_FIELDS_MAX: Final = 50_000
_CACHED_MAX: Final = 256
_CACHED_BYTES_MAX: Final = 16 * KiB
_KEPT_BYTES_MIN: Final = 40
"""Smallest size to which a value is cut; a time is shorter."""

_decode_object: Final = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_text: Final = msgspec.json.Decoder(str).decode
_decode_bytes: Final = msgspec.json.Decoder(list[int]).decode
_encode: Final = msgspec.json.Encoder().encode
_decode_leniently: Final = json.JSONDecoder(
    strict=False, parse_constant=str, parse_float=Raw, parse_int=Raw
).decode


class _Layout(NamedTuple):
    """The names among a line's fields that may hold each standard field, by precedence."""

    time: list[str]
    level: list[str]
    logger: list[str]
    service: list[str]
    message: list[str]


class LineConverter:
    """A converter of one request's lines, which it adds to a packer and counts there."""

    def __init__(self, packer: Packer, time_field: str | None, *, is_repeatable: bool) -> None:
        """With `is_repeatable`, a retry gives the same records: the leader sets arrival times."""
        self._packer, self._counts, self._time_field = packer, packer.counts, time_field
        now_us = time.time_ns() // 1000
        self._latest_us = now_us + _DAY_US
        self._arrival = None if is_repeatable else _EPOCH + now_us * _MICROSECOND
        self._arrival_ms = None if is_repeatable else now_us // 1000
        self._layouts: dict[tuple[str, ...], _Layout] = {}

    def add(self, raw: bytes) -> None:
        """Add a line, unless it is blank."""
        marks = []
        if not raw.isascii():
            raw, is_valid = _as_utf_8(raw.removeprefix(codecs.BOM_UTF8))
            marks += [] if is_valid else ["recoded"]
        if not (bare := raw.strip(_IGNORED)):
            return
        line: dict[str, Any] = {"time": self._arrival}
        headers: dict[str, str] = {}
        fields = fields_in(bare) if bare[0] == ord("{") else None
        if fields is None:
            fields, ms, has_time = {}, None, False
            line["message"] = _message_of(raw, bare)
        else:
            layout = self._layout(fields, len(bare))
            has_time = bool(layout.time)
            ms = self._take_time(fields, layout.time, line)
            _take_others(fields, layout, line, headers)
        if ms is None and (has_time or self._time_field is not None):
            marks.append("redated")
        for mark in marks:
            line[mark] = True
        add_fields(line, fields, "attribute")
        if line["time"] is None:
            del line["time"]
        value, packer = _encode(line), self._packer
        if len(value) + _HEADERS_BYTES_MAX > packer.record_bytes_max:
            room = packer.record_bytes_max - row_size((None, None, headers, None))
            if len(value) > room:
                value = _cut(line, room) or _cut(_as_text(line, raw), room) or value
                marks.append("cut")
        if packer.add((None, value, headers, ms or self._arrival_ms)):
            if ms is None and "redated" not in marks:
                marks.append("undated")
            for mark in marks:
                self._counts[mark] += 1

    def _layout(self, fields: dict[str, Raw], size: int) -> _Layout:
        for name in _NESTED:
            if name in fields and name != self._time_field:
                _flatten(fields, name)
        if (layout := self._layouts.get(names := tuple(fields))) is None:
            layout = _Layout([], [], [], [], [])
            ranked = ((_RANKS.get(name) or _RANKS.get(name.lower()), name) for name in names)
            for (role, _), name in sorted((rank, name) for rank, name in ranked if rank):
                layout[role].append(name)
            if self._time_field is not None:
                layout.time[:] = [self._time_field] if self._time_field in fields else []
            if "name" in fields and "levelname" in fields:  # Python's `logging`
                layout.logger.append("name")
            if len(self._layouts) < _CACHED_MAX and size <= _CACHED_BYTES_MAX:
                self._layouts[names] = layout
        return layout

    def _take_time(
        self, fields: dict[str, Raw], names: list[str], line: dict[str, Any]
    ) -> int | None:
        """Move the first possible time from `fields` to `line`, and return it in ms."""
        for name in names:
            us = timestamp_us(_text(fields[name]))
            if us is not None and _EARLIEST_US <= us <= self._latest_us:
                del fields[name]
                line["time"] = _EPOCH + us * _MICROSECOND
                return us // 1000
        return None


def _take_others(
    fields: dict[str, Raw], layout: _Layout, line: dict[str, Any], headers: dict[str, str]
) -> None:
    """Move level, logger, service and message from `fields` to `line`."""
    services = layout.service
    for each in layout.level:
        if each in fields and (level := normalized_level(text := _text(fields[each]))):
            line["level"] = headers["level"] = level
            given = fields.pop(each)
            if text.upper() != level:
                line["severity"] = given
                if len(text) == 2 and text.isdigit() and "name" in fields:  # pino and bunyan
                    services = [*services, "name"]
            break
    else:
        if name := _first_text(fields, [each for each in layout.level if each != "PRIORITY"]):
            level = line["level"] = _text(fields.pop(name)).upper()
            if len(level) <= _NAME_CHARS_MAX:
                headers["level"] = level
    if layout.logger and (name := _first_text(fields, layout.logger)):
        logger = line["logger"] = _text(fields.pop(name))
        if len(logger) <= _NAME_CHARS_MAX:
            headers["logger"] = logger
    if services and (name := _first_text(fields, services)):
        line["service"] = fields.pop(name)
    if name := _first_text(fields, layout.message):
        message = fields.pop(name)
        # Docker keeps the end of the line.
        line["message"] = _text(message).rstrip("\r\n") if name == "log" else message
    elif "MESSAGE" in fields:  # journald writes text with control characters as numbers
        with suppress(ValueError):
            line["message"] = bytes(_decode_bytes(fields["MESSAGE"])).decode(errors="replace")
            del fields["MESSAGE"]


def _first_text(fields: dict[str, Raw], names: list[str]) -> str | None:
    """Return the first of the names whose value is a string that is not empty."""
    for name in names:
        value = fields.get(name)
        if value is not None and len(value) > 2 and bytes(value)[0] == ord('"'):
            return name
    return None


def _text(value: Raw) -> str:
    """Return a string's text, or other JSON as it is written."""
    written = bytes(value)
    return _decode_text(written) if written[0] == ord('"') else written.decode()


def _flatten(fields: dict[str, Raw], name: str) -> None:
    """Replace the field `name`, if it is an object, by its members with dotted names."""
    if bytes(fields[name])[0] == ord("{") and (members := _decode_object(fields[name])):
        del fields[name]
        add_fields(
            fields, {f"{name}.{each}": value for each, value in members.items()}, "attribute"
        )


def _as_utf_8(raw: bytes) -> tuple[bytes, bool]:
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


def fields_in(text: bytes) -> dict[str, Raw] | None:
    """Return the fields of a JSON object; None if `text` is none, or has too many to decode."""
    if len(text) > 8 * _FIELDS_MAX and text.count(b'":') - text.count(b'\\":') > _FIELDS_MAX:
        return None
    if b"\\u" in text:
        text = valid_unicode(text)
    try:
        fields = _decode_object(text)
        if b"\n" in text or b"\r" in text:  # a record is printed as one line
            fields = _decode_object(msgspec.json.format(text, indent=-1))
    except (msgspec.DecodeError, RecursionError):
        # Loggers write NaN and control characters, and a piece of an array ends in a comma.
        with suppress(ValueError, RecursionError):
            if text.count(b",") <= _FIELDS_MAX:
                return _decode_object(_encode(_decode_leniently(text.decode().removesuffix(","))))
        return None
    return fields


def _message_of(raw: bytes, bare: bytes) -> str:
    """Return the text of a line that is not an object; a JSON string loses its quotes."""
    if bare[0] == bare[-1] == ord('"'):
        with suppress(msgspec.DecodeError):
            return _decode_text(valid_unicode(bare))
    return raw.lstrip(b"\0").rstrip(b"\r").decode()


def _as_text(line: dict[str, Any], raw: bytes) -> dict[str, Any]:
    """Return a line with so many fields that their names alone are too long, as a message."""
    kept = ("time", "level", "logger", "service", "redated", "recoded")
    return {name: line[name] for name in kept if name in line} | {"message": raw.decode()}


def _cut(line: dict[str, Any], bytes_max: int) -> bytes | None:
    """Encode a line in `bytes_max`, with its longest values cut equally; None if it cannot be."""
    marked: dict[str, Any] = {"time": line["time"]} if "time" in line else {}
    marked["cut"] = True
    add_fields(marked, {name: value for name, value in line.items() if name != "time"}, "attribute")
    values = {name: _encode(value) for name, value in marked.items()}
    sizes = sorted(map(len, values.values()))
    room = bytes_max - (len(_encode(marked)) - sum(sizes))
    while sizes and sizes[0] * len(sizes) <= room:
        room -= sizes.pop(0)
    if (size_max := room // max(len(sizes), 1)) < _KEPT_BYTES_MIN:
        return None
    for name, value in values.items():
        if len(value) > size_max:
            marked[name] = _beginning(value, size_max)
    return _encode(marked)


def _beginning(value: bytes, bytes_max: int) -> Raw:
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
