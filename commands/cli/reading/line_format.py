"""`--format line`: a record as a log line for people.

    2026-01-31 12:00:05.123 ERROR shop no pears left  customer=alice

Control characters are escaped, also in a pipe. Further lines of a record are indented, so that no
text can pass for another record.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Final

import msgspec

from ....client.record import Record
from ....common.log_levels import normalized_level
from ....common.where import FieldTerm, TermLiteral
from ..shared.output import DIM, ColoredText, Paint, colorizer, escape_controls

LEVEL_COLORS: Final = {
    "TRACE": DIM,
    "DEBUG": DIM,
    "INFO": "32",
    "WARNING": "33",
    "ERROR": "31",
    "CRITICAL": "1;35",
}
"""The terminal's SGR parameters for each normalized level."""
_SERVICE_COLOR: Final = "36"
_TIME_FIELDS: Final = ("time", "timestamp", "@timestamp", "ts")
_SAME_TIME_S: Final = 1.0
_TRACEBACK: Final = "exception.stacktrace"
_LOOKS_TYPED: Final = re.compile(r"|true|false|null|-?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
_LINE_BREAK: Final = re.compile(r"\r?\n")

_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_string = msgspec.json.Decoder(str).decode


def as_lines(records: Iterable[Record], *, shows_streams: bool = True) -> bytes:
    """Format records as log lines; with `shows_streams`, each with its `stream` if it has one."""
    paint = colorizer()
    lines = [_format_line(each, paint, each.stream if shows_streams else None) for each in records]
    return ColoredText("".join(lines).encode(errors="backslashreplace"))


def filter_literal(text: str) -> TermLiteral:
    """Return a text as a filter's value: quoted if it could be mistaken for a number."""
    return TermLiteral(text, _LOOKS_TYPED.fullmatch(text) is not None)


def _format_line(record: Record, paint: Paint, stream: str | None) -> str:
    head = [paint(_time_text(record.timestamp or 0), DIM)]
    if record.append_time is not None:
        head.append(paint(f"(appended {_time_text(record.append_time)})", DIM))
    if stream is not None:
        head.append(paint(f"[{stream}]", DIM))
    fields = _parse_fields(record.value)
    if fields is None:
        value = record.value
        message = "(tombstone)" if value is None else value.decode(errors="backslashreplace")
        fields = {}
    else:
        for name in _TIME_FIELDS:
            if name in fields and _is_time(fields[name], record.timestamp or 0):
                del fields[name]
        if level := fields.pop("level", None):
            head.append(paint(level.text, LEVEL_COLORS.get(normalized_level(level.text) or "")))
        if service := fields.pop("service", None):
            head.append(paint(service.text, _SERVICE_COLOR))
        found = fields.pop("message", None) or fields.pop("msg", None)
        message = "" if found is None else found.text
    first, *below = _split_lines(message)
    if first:
        head.append(escape_controls(first, kept="\t"))
    traceback, rest = fields.pop(_TRACEBACK, None), []
    for name, (text, is_text) in fields.items():
        if is_text and "\n" in text.rstrip():
            below += [f"{name}:", *[f"  {each}" for each in _split_lines(text)]]
            continue
        shown = str(filter_literal(text)) if is_text else text
        rest.append(paint(str(FieldTerm(name, ())), DIM) + escape_controls(shown))
    if traceback is not None and traceback.text:
        below += _split_lines(traceback.text)
    line = " ".join(head) + ("  " + " ".join(rest) if rest else "")
    return "\n    ".join([line, *[escape_controls(each, kept="\t") for each in below]]) + "\n"


def _split_lines(text: str) -> list[str]:
    return _LINE_BREAK.split(text.rstrip("\r\n"))


def _parse_fields(value: bytes | None) -> dict[str, TermLiteral] | None:
    """Return a JSON object's members: strings decoded, and others as they are stored."""
    data = (value or b"").removeprefix(b"\xef\xbb\xbf").lstrip()
    if not data.startswith(b"{"):
        return None
    with suppress(ValueError, msgspec.DecodeError, RecursionError):
        return {name: _to_literal(bytes(raw)) for name, raw in _members(data).items()} or None
    with suppress(ValueError, RecursionError):  # NaN, lone surrogates, bytes that are not UTF-8
        members = json.loads(data.decode(errors="surrogateescape"), strict=False)
        return {
            name: TermLiteral(each, True)
            if isinstance(each, str)
            else TermLiteral(json.dumps(each, ensure_ascii=False), False)
            for name, each in members.items()
        }
    return None


def _to_literal(raw: bytes) -> TermLiteral:
    return (
        TermLiteral(_string(raw), True)
        if raw.startswith(b'"')
        else TermLiteral(raw.decode(), False)
    )


def _is_time(field: TermLiteral, ms: int) -> bool:
    """Return whether a field only repeats the record's time."""
    try:
        if field.is_text:
            return abs(datetime.fromisoformat(field.text).timestamp() - ms / 1000) <= _SAME_TIME_S
        return any(abs(float(field.text) / unit - ms / 1000) <= _SAME_TIME_S for unit in (1, 1000))
    except ValueError, OverflowError, OSError:
        return False


def _time_text(ms: int) -> str:
    try:
        return f"{datetime.fromtimestamp(ms // 1000).isoformat(' ')}.{ms % 1000:03}"
    except ValueError, OverflowError, OSError:
        return f"{ms} ms"  # after the year 9999
