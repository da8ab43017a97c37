"""Conversion of lines whose format is recognized: text, logfmt, containers' and loggers' JSON."""

from __future__ import annotations

import codecs
import re
from itertools import islice
from typing import Any, Final

import msgspec

from cute_logger.common.log_levels import LEVELS
from cute_logger.common.log_lines import add_fields
from cute_logger.common.moments import timestamp_us

from .fields import (
    EARLIEST_US,
    EPOCH,
    IGNORED,
    MICROSECOND,
    LineConverter,
    RowSink,
    as_utf_8,
    message_of,
    parse_fields,
)
from .formats import CRASH, EXCEPTION, Header, higher_level, level_named, read_header, read_logfmt
from .times import Clock

_CRI: Final = re.compile(rb"(\d{4}-[\d-]{5}T[\d:.Z+-]{9,30}) (stdout|stderr) ([FP])(?: |\r?\Z)")
_DOCKER: Final = (["log", "stream", "time"], ["log", "stream", "attrs", "time"])
_TIME_CHARS_MAX: Final = 40


class Entry(msgspec.Struct, gc=False):
    """A line, and later the lines that continue it."""

    raw: bytes
    """The application's text in UTF-8."""
    is_recoded: bool = False
    wrapper: dict[str, Any] | None = None
    """The fields that a container runtime or a shipper has put around the text."""
    is_partial: bool = False
    """True if the container runtime has split the line, and more of it follows."""
    fields: dict[str, Any] | None = None
    header: Header | None = None
    is_crash: bool = False
    """True for joined lines that show an exception which no logger has reported."""
    journal: dict[str, Any] | None = None
    """The fields of the journal entry whose message this is."""
    container: str | None = None
    """The name before a line of `docker compose logs`."""


class RecognizingConverter(LineConverter):
    """A converter in three steps, between which lines may be joined."""

    def __init__(
        self, packer: RowSink, time_field: str | None, *, is_repeatable: bool, clock: Clock
    ) -> None:
        super().__init__(packer, time_field, is_repeatable=is_repeatable)
        self._clock = clock
        self._last_us, self._last_time = 0, EPOCH
        """The previous line's time, which most lines of a busy log share."""
        self._inner_clock = Clock()
        """A clock for the text within lines, whose times must not affect those of the lines."""
        self._needs_zone = False
        """True while a time without a zone must not be used."""
        self._source: dict[str, str] = {}
        """Fields that are added to every line."""

    def add(self, raw: bytes, *, is_cut: bool = False) -> None:
        entry = self.unwrap(raw)
        self.recognize(entry)
        self.add_entry(entry, is_cut=is_cut)

    def unwrap(self, raw: bytes) -> Entry:
        """Return a line without the wrapper of Docker, CRI or a shipper."""
        entry = Entry(raw)
        if raw[10:11] == b"T" and (found := _CRI.match(raw)):
            entry.wrapper = {"time": found[1].decode(), "stream": found[2].decode()}
            entry.raw, entry.is_partial = raw[found.end() :], found[3] == b"P"
            return entry  # not recoded yet: it may end within a character
        decode_entry(entry)
        if (fields := entry.fields) and (name := self._wrapped_field(fields, len(raw))):
            entry.is_partial = [*fields] in _DOCKER and not fields[name].endswith("\n")
            entry.raw = fields.pop(name).rstrip("\r\n").encode()
            entry.wrapper, entry.fields = fields, None
        return entry

    def _wrapped_field(self, fields: dict[str, Any], size: int) -> str | None:
        """Return the name of the field that holds another program's line, if there is one."""
        layout = self._layouts.get(tuple(fields)) or self._layout(fields, size)
        if layout.level or not layout.message or type(fields[name := layout.message[0]]) is not str:
            return None
        if name == "log" and (fields.get("stream") in ("stdout", "stderr") or fields[name].strip()):
            return name
        if name != "message" or "error_severity" in fields or not fields[name].strip():
            return None
        if "source_type" in fields or not layout.time:  # Vector's, or bare
            return name
        header = read_header(fields[name], self._clock)
        return name if header and header.level else None

    def recognize(self, entry: Entry) -> None:
        """Set the entry's `fields` or `header`, if its format is known."""
        if entry.wrapper is not None:
            decode_entry(entry)
        if entry.fields is None:
            text = entry.raw.lstrip(b"\0").decode()
            entry.header = read_header(text, self._clock)
            if entry.header is None and "=" in text:
                entry.fields = read_logfmt(text.rstrip())

    def add_entry(self, entry: Entry, *, is_cut: bool = False) -> None:
        """Add a recognized entry, unless it is blank. Text is kept whole, as the message."""
        raw, fields, header, wrapper = entry.raw, entry.fields, entry.header, entry.wrapper
        if not (bare := raw.strip(IGNORED)):
            return
        line: dict[str, Any] = {"time": self._arrival}
        headers: dict[str, str] = {}
        marks = ["recoded"] if entry.is_recoded else []
        ms, has_time = None, False
        # A container's zone is rarely its host's, and its runtime has dated the line.
        self._needs_zone = wrapper is not None and ("stream" in wrapper or bool(entry.container))
        is_from_journal = fields is not None and ("PRIORITY" in fields or "__CURSOR" in fields)
        # A container's runtime gives each line of stderr the priority 3, and of stdout 6.
        is_output = is_from_journal and fields and _is_container_output(fields)
        if fields is not None:
            fields = _with_usual_names(fields)
            ms, has_time = self._extract(fields, len(raw), line, headers, marks)
        else:
            if header is not None:
                ms, has_time = self._set_time(header, line), header.us is not None
                if header.level:
                    line["level"] = headers["level"] = header.level
                if header.service:
                    line["service"] = header.service
            line["message"] = message_of(raw, bare, len(raw))
        if wrapper:
            ms, fields = self._merge_wrapper(wrapper, ms, line, headers, fields or {})
        is_level_final = header and header.level and not (header.text or entry.is_crash)
        inner = None if is_level_final else self._inner_level(entry, line, is_from_journal)
        if is_output:
            line["level"] = headers["level"] = inner or "INFO"
        elif inner and higher_level(line.get("level"), inner) == inner:
            line["level"] = headers["level"] = inner
        if ms is None:
            marks.append("redated" if has_time or self._time_field else "undated")
        if marks:
            line.update({mark: True for mark in marks if mark != "undated"})
        if fields:
            add_fields(line, fields, "attribute")
        add_fields(line, self._source, "ship")
        ms = self._complete(entry, line, headers, ms, marks)
        self._store(line, headers, ms, marks, raw, is_cut)

    def _complete(
        self,
        entry: Entry,
        line: dict[str, Any],
        headers: dict[str, str],
        ms: int | None,
        marks: list[str],
    ) -> int | None:
        """Let a subclass add to a finished line; return its time in ms."""
        return ms

    def _inner_level(self, entry: Entry, line: dict[str, Any], is_from_journal: bool) -> str | None:
        """Return the level of a crash, or of a service's line within syslog or the journal."""
        may_be_crash = entry.header is None or entry.raw[:1] == b"["  # PHP dates its crashes
        if entry.is_crash or (may_be_crash and "level" not in line and CRASH.match(entry.raw)):
            return "ERROR"
        text = line.get("message") if is_from_journal else entry.header and entry.header.text
        if not text:
            return None
        if header := read_header(text, self._inner_clock):
            return header.level
        raw = text.encode()
        if CRASH.match(raw) or EXCEPTION.match(raw):
            return "ERROR"
        if not (fields := parse_fields(raw) if text[0] == "{" else read_logfmt(text.rstrip())):
            return None
        inner: dict[str, Any] = {}
        fields = _with_usual_names(fields)
        self._extract_fields(fields, self._layout(fields, len(raw)), inner, {})
        return inner["level"] if inner.get("level") in LEVELS else None

    def _merge_wrapper(
        self,
        wrapper: dict[str, Any],
        ms: int | None,
        line: dict[str, Any],
        headers: dict[str, str],
        fields: dict[str, Any],
    ) -> tuple[int | None, dict[str, Any]]:
        """Add the wrapper's fields; return the line's time in ms, and its other fields."""
        outer: dict[str, Any] = {}
        outer_headers: dict[str, str] = {}
        outer_ms, _ = self._extract(wrapper, sum(map(len, wrapper)), outer, outer_headers, [])
        if (at := outer.pop("time", None)) and (ms is None or self._time_field):
            line["time"], ms = at, outer_ms
        headers.update(outer_headers | headers)
        add_fields(line, outer, "attribute")
        add_fields(fields, wrapper, "attribute")
        return ms, fields

    def _set_time(self, header: Header, line: dict[str, Any]) -> int | None:
        us = header.us
        if us is None or not EARLIEST_US <= us <= self._latest_us:
            return None
        if self._needs_zone and not header.has_zone:
            return None
        if us != self._last_us:
            self._last_us, self._last_time = us, EPOCH + us * MICROSECOND
        line["time"] = self._last_time
        return us // 1000

    def _extract_time(
        self, fields: dict[str, Any], names: list[str], line: dict[str, Any]
    ) -> int | None:
        """Prefer a logger's time to an application's `time`, and accept one without a zone."""
        if len(names) > 1:
            names = sorted(names, key=lambda name: _doubt(name, fields))
        for name in names:
            if (ms := super()._extract_time(fields, [name], line)) is not None:
                return ms
            is_text = type(text := fields[name]) is str and len(text) <= _TIME_CHARS_MAX
            header = read_header(text, self._clock) if is_text else None
            if header and (ms := self._set_time(header, line)) is not None:
                return ms  # the field stays, since its zone was assumed
        return None


def decode_entry(entry: Entry) -> None:
    """Make the entry's text UTF-8, and parse it if it is a JSON object."""
    if not entry.raw.isascii():
        entry.raw, is_valid = as_utf_8(entry.raw.removeprefix(codecs.BOM_UTF8))
        entry.is_recoded |= not is_valid
    if (bare := entry.raw.strip(IGNORED))[:1] == b"{":
        entry.fields = parse_fields(bare)


def _is_container_output(fields: dict[str, Any]) -> bool:
    return "CONTAINER_ID" in fields and fields.get("PRIORITY") in ("3", "6")


def _doubt(name: str, fields: dict[str, Any]) -> int:
    """Rank a time's field: 0 if it is a logger's, more if it may be the application's."""
    if name.lower() in ("date", "datetime"):  # Fluent Bit's is first or a number; Monolog's
        is_first = name == next(iter(fields)) and "msg" not in fields
        return 0 if is_first or type(fields[name]) is not str or "level_name" in fields else 2
    is_slog_or_pino = [*islice(fields, 3)] in (["time", "level", "msg"], ["level", "time", "pid"])
    return int(name.lower() == "time" and not is_slog_or_pino)


def _with_usual_names(fields: dict[str, Any]) -> dict[str, Any]:
    """Return an object of loguru, MongoDB, PostgreSQL or log15 with the names that others use."""
    if not ("record" in fields or "t" in fields or "error_severity" in fields):
        return fields
    rest = fields
    match fields:
        case {
            "text": str(),
            "record": {
                "time": {"timestamp": at},
                "level": {"name": level},
                "message": message,
                "name": logger,
                "extra": dict(extra),
            },
        }:
            usual = {"@timestamp": at, "levelname": level, "logger": logger, "message": message}
            add_fields(usual, extra, "attribute")
        case {"t": {"$date": at}, "s": str(name), **rest} if level := level_named(name):
            usual = {"@timestamp": at, "level": level, "s": name}
        case {"error_severity": str(name)} if level := level_named(name):
            usual = {"level": level}
        case {"t": str(at), **rest} if "msg" in rest and ":" in at and timestamp_us(at):
            usual = {"asctime": at}  # the name that counts last
        case _:
            return fields
    add_fields(usual, rest, "attribute")
    return usual
