"""Conversion of lines whose format is recognized: text, logfmt, containers' and loggers' JSON."""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

from cute_logger.common.log_levels import LEVELS
from cute_logger.common.log_lines import add_fields
from cute_logger.common.moments import timestamp_us

from .fields import (
    EARLIEST_US,
    IGNORED,
    StandardFields,
    finish_line,
    message_of,
    parse_fields,
)
from .formats import CRASH, EXCEPTION, Header, higher_level, level_named, read_header, read_logfmt
from .parsing import Entry, LineParser
from .rows import EPOCH, MICROSECOND, LogLine, RowSink, RowWriter
from .times import Clock
from .unicode import quote_byte_escapes

_TIME_CHARS_MAX: Final = 40


class RecognizingConverter:
    """The stages for one request's lines, none of which are joined."""

    def __init__(
        self, packer: RowSink, time_field: str | None, *, is_repeatable: bool, clock: Clock
    ) -> None:
        standard = StandardFields(time_field)
        self._parser = LineParser(standard, clock)
        self._converter = EntryConverter(standard, clock)
        self._writer = RowWriter(packer, is_repeatable=is_repeatable)

    def add(self, raw: bytes, *, is_cut: bool = False) -> None:
        """Add a line to the packer, unless it is blank."""
        self.add_entry(self._parser.parse(raw), is_cut=is_cut)

    def add_entry(self, entry: Entry, *, is_cut: bool = False) -> None:
        if line := self._converter.convert(entry):
            self._writer.write(line, is_cut)


class EntryConverter:
    """A converter of parsed entries to lines with the standard fields."""

    def __init__(self, standard: StandardFields, clock: Clock) -> None:
        self._standard = standard
        self._clock = clock
        self._last_us, self._last_time = 0, EPOCH
        """The previous line's time, which most lines of a busy log share."""
        self._inner_clock = Clock()
        """A clock for the text within lines, whose times must not affect those of the lines."""

    def convert(self, entry: Entry) -> LogLine | None:
        """Return an entry's line; None if it is blank. Text is kept whole, as the message."""
        raw = entry.raw
        if not (bare := raw.strip(IGNORED)):
            return None
        line = LogLine(raw, {"time": None}, {}, ["recoded"] if entry.is_recoded else [])
        if entry.fields is None:
            bare = quote_byte_escapes(bare) if entry.is_recoded else bare
            self._convert_text(entry, message_of(raw, bare, len(raw)), line)
        else:
            self._convert_object(entry, entry.fields, line)
        return line

    def _convert_text(self, entry: Entry, message: str, line: LogLine) -> None:
        if header := entry.header:
            self._set_time(entry, header, line)
            if header.level:
                line.fields["level"] = line.headers["level"] = header.level
            if header.service:
                line.fields["service"] = header.service
        line.fields["message"] = message
        others = self._merge_wrapper(entry, entry.wrapper, line) if entry.wrapper else None
        is_level_final = header and header.level and not (header.text or entry.is_crash)
        if not is_level_final:
            text = header.text if header else None
            if level := self._inner_level(entry, line, text):
                _raise_level(line, level)
        if line.ms is None or line.marks or others:
            has_time = header is not None and header.us is not None
            finish_line(line, others, has_time or bool(self._standard.time_field))

    def _convert_object(self, entry: Entry, fields: dict[str, Any], line: LogLine) -> None:
        is_from_journal = "PRIORITY" in fields or "__CURSOR" in fields
        # A container's runtime gives each line of stderr the priority 3, and of stdout 6.
        is_output = is_from_journal and _is_container_output(fields)
        fields = _with_usual_names(fields)
        claims_time = self._extract(entry, fields, len(entry.raw), line)
        if entry.wrapper:
            add_fields(fields, self._merge_wrapper(entry, entry.wrapper, line), "attribute")
        if is_from_journal or entry.is_crash or "level" not in line.fields:
            text = line.fields.get("message") if is_from_journal else None
            level = self._inner_level(entry, line, text)
            if is_output:
                line.fields["level"] = line.headers["level"] = level or "INFO"
            elif level:
                _raise_level(line, level)
        finish_line(line, fields, claims_time)

    def _extract(self, entry: Entry, fields: dict[str, Any], size: int, line: LogLine) -> bool:
        """Move the standard fields to `line`; return whether they should include a time."""
        standard = self._standard
        layout = standard.prepare(fields, size, line)
        names = layout.time
        if len(names) > 1:  # a logger's time wins over an application's
            names = sorted(names, key=lambda name: _doubt(name, fields))
        for name in names:
            if self.read_time(entry, fields, name, line):
                break
        standard.move_fields(fields, layout, line.fields, line.headers)
        return bool(names or standard.time_field)

    def read_time(self, entry: Entry, fields: dict[str, Any], name: str, line: LogLine) -> bool:
        """Date an entry's line by a field; return False if that is not a possible time.

        The field is removed, unless its zone was assumed.
        """
        if self._standard.move_time(fields, name, line):
            return True
        is_text = type(text := fields[name]) is str and len(text) <= _TIME_CHARS_MAX
        header = read_header(text, self._clock) if is_text else None
        return header is not None and self._set_time(entry, header, line)

    def _set_time(self, entry: Entry, header: Header, line: LogLine) -> bool:
        us = header.us
        if us is None or not EARLIEST_US <= us <= self._standard.latest_us:
            return False
        if entry.is_from_runtime and not header.has_zone:
            return False
        if us != self._last_us:
            self._last_us, self._last_time = us, EPOCH + us * MICROSECOND
        line.fields["time"] = self._last_time
        line.ms = us // 1000
        return True

    def _merge_wrapper(
        self, entry: Entry, wrapper: dict[str, Any], line: LogLine
    ) -> dict[str, Any]:
        """Add the wrapper's standard fields to `line`, and return its others."""
        is_only_time = entry.is_from_runtime and len(wrapper) == 1 and "time" in wrapper
        if is_only_time and (line.ms or self.read_time(entry, wrapper, "time", line)):
            return {}
        outer = LogLine(b"", {}, {}, [])
        self._extract(entry, wrapper, sum(map(len, wrapper)), outer)
        at = outer.fields.pop("time", None)
        if at and (line.ms is None or self._standard.time_field):
            line.fields["time"] = at
            line.ms = outer.ms
        line.headers.update(outer.headers | line.headers)
        add_fields(line.fields, outer.fields, "attribute")
        return wrapper

    def _inner_level(self, entry: Entry, line: LogLine, text: str | None) -> str | None:
        """Return the level of a crash, or of a service's `text` within syslog or the journal."""
        may_be_crash = entry.header is None or entry.raw[:1] == b"["  # PHP dates its crashes
        if entry.is_crash or (
            may_be_crash and "level" not in line.fields and CRASH.match(entry.raw)
        ):
            return "ERROR"
        if not text:
            return None
        if header := read_header(text, self._inner_clock):
            return header.level
        raw = text.encode()
        if CRASH.match(raw) or EXCEPTION.match(raw):
            return "ERROR"
        return self._level_field(text, raw)

    def stated_level(self, raw: bytes) -> str | None:
        """Return the level that a logger has written in a line of text, JSON or logfmt."""
        text = raw.decode()
        if text[:1] != "{" and (header := read_header(text, self._inner_clock)):
            return header.level
        return self._level_field(text, raw)

    def _level_field(self, text: str, raw: bytes) -> str | None:
        if not (fields := parse_fields(raw) if text[:1] == "{" else read_logfmt(text.rstrip())):
            return None
        inner: dict[str, Any] = {}
        fields = _with_usual_names(fields)
        self._standard.move_fields(fields, self._standard.layout(fields, len(raw)), inner, {})
        return inner["level"] if inner.get("level") in LEVELS else None


def _raise_level(line: LogLine, level: str) -> None:
    if higher_level(line.fields.get("level"), level) == level:
        line.fields["level"] = line.headers["level"] = level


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
