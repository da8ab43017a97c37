"""The last stage of a line's conversion: encoding it within the size limit of a record."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Protocol

import msgspec
from msgspec import Raw

from cute_logger.common.log_lines import add_fields
from cute_logger.storage.batches.record import Row, row_size

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND: Final = timedelta(microseconds=1)
NAME_CHARS_MAX: Final = 250
"""Longest level or logger that becomes a header."""
HEADERS_BYTES_MAX: Final = 8 * NAME_CHARS_MAX + len("levellogger")
_KEPT_BYTES_MIN: Final = 40
"""Smallest size to which a value is cut; a time is shorter."""

_decode_text: Final = msgspec.json.Decoder(str).decode
_encode: Final = msgspec.json.Encoder().encode


class LogLine(msgspec.Struct, gc=False):
    """A converted line, before it is encoded."""

    raw: bytes
    """The text from which it was converted."""
    fields: dict[str, Any]
    """The record's JSON object. `time` is first, and None until the line is dated."""
    headers: dict[str, str]
    marks: list[str]
    """The outcomes under which the line is counted, such as `undated`."""
    ms: int | None = None
    """The line's own time, in milliseconds since the epoch."""


class RowSink(Protocol):
    """The receiver of a converter's rows."""

    record_bytes_max: int
    counts: Counter[str]

    def add(self, row: Row) -> bool:
        """Add a row, and return True; False if it is too large."""


Shorten = Callable[[LogLine, int], Sequence[bytes]]
"""A function that encodes a long line as values of at most the given size; as none if it cannot."""


class RowWriter:
    """An encoder of lines, which adds them to a sink and counts their marks there."""

    def __init__(
        self, sink: RowSink, *, is_repeatable: bool, shorten: Shorten | None = None
    ) -> None:
        """With `is_repeatable`, a retry gives the same records: the leader sets arrival times.

        Without `shorten`, a long line is truncated.
        """
        self._sink = sink
        self._shorten = shorten
        now_us = time.time_ns() // 1000
        self._arrival = None if is_repeatable else EPOCH + now_us * MICROSECOND
        self._arrival_ms = None if is_repeatable else now_us // 1000

    def write(self, line: LogLine, is_cut: bool = False) -> None:
        """Add a line. `is_cut` says that only its beginning was read."""
        sink = self._sink
        if line.ms is None:
            if self._arrival:
                line.fields["time"] = self._arrival
            else:
                del line.fields["time"]
        ms = line.ms or self._arrival_ms
        limit = sink.record_bytes_max
        if len(line.raw) > limit:
            _clip_texts(line.fields, limit)
        value = _encode(line.fields)
        is_large = len(value) + HEADERS_BYTES_MAX > limit
        if is_cut or (is_large and row_size((None, value, line.headers, None)) > limit):
            room = limit - row_size((None, None, line.headers, None))
            shorten = self._shorten or self._truncate
            *pieces, value = shorten(line, room) or [value]
            for piece in pieces:
                sink.add((None, piece, line.headers, ms))
            line.marks.append("cut")
        if sink.add((None, value, line.headers, ms)):
            for mark in line.marks:
                sink.counts[mark] += 1

    def _truncate(self, line: LogLine, room: int) -> list[bytes]:
        value = _encode_truncated(line.fields, room)
        if value is None:
            beginning = line.raw[: self._sink.record_bytes_max]
            value = _encode_truncated(as_text(line.fields, beginning), room)
        return [value] if value else []


def _clip_texts(fields: dict[str, Any], bytes_max: int) -> None:
    """Drop the part of each text that cannot be kept; JSON may take six bytes for a character."""
    for name, value in fields.items():
        if type(value) is str:
            fields[name] = value[:bytes_max]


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
    room = bytes_max - len(_encode(dict.fromkeys(marked, Raw(b""))))  # less the names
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
        except msgspec.DecodeError, UnicodeError:  # in the middle of a character or an escape
            end -= 1
        else:
            return Raw(text)
