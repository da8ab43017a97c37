"""Splitting of a log's bytes into records: lines, joined with the tracebacks that follow them."""

from __future__ import annotations

import codecs
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import tzinfo
from enum import IntEnum
from itertools import chain, islice
from typing import Any, Final

import msgspec

from cute_logger.client.errors import RecordTooLarge
from cute_logger.client.record import Record
from cute_logger.common.log_lines import add_fields
from cute_logger.common.plain_text import NotPlainText, to_plain_text
from cute_logger.common.units import KiB, MiB
from cute_logger.node.log_lines.fields import EPOCH, MICROSECOND, NAME_CHARS_MAX, as_text
from cute_logger.node.log_lines.formats import CRASH
from cute_logger.node.log_lines.recognition import Entry, RecognizingConverter
from cute_logger.node.log_lines.times import Clock
from cute_logger.node.log_lines.unicode import BEGINNINGS
from cute_logger.storage.batches.record import Row

from .access_logs import add_request
from .compose_prefix import is_compose_line
from .crashes import split_crashes
from .exceptions import TRACEBACK_FIELDS, exception_type
from .text_fields import Pattern

_PYTHON: Final = b"Traceback (most recent call last):"
_PYTHON_GROUP: Final = b"  + Exception Group " + _PYTHON
_FRAME: Final = re.compile(rb'\s++(?:at \S|File "|\.\.\. \d++ )|Caused by: ')
"""A line that continues any text."""
_TRACE: Final = re.compile(
    rb"\s|Traceback \(most|Stack \(most|Stack trace:|#\d++ |Caused by: |goroutine \d++ \[|\[signal "
    rb"|During handling of the above|The above exception was|created by \S|[\])}],?$"
    rb"|[\w.$]++(?:(?<=.Error)|(?<=Exception)|(?<=Throwable))(?::|$)|Error: "
    rb"|(?:DETAIL|HINT|CONTEXT|LINE \d++|\[SQL|\[parameters): |\(Background on this error"
    rb"|(?:[\w/-]++\.[\w./-]*+|panic)\(.*+(?<=\))"
)
"""A line that continues a logger's line, or a traceback."""
_RESUMED: Final = re.compile(rb"\s++at \S|During handling of the above|The above exception was")
"""A line that shows that the text before it was an exception's message."""
_MESSAGE_LINES_MAX: Final = 10
_CONTROL: Final = re.compile(rb"\0++|[\x01-\x06\x0e-\x19\x1c\x1d]")
_PIECE_BYTES_MIN: Final = 64
_BAR: Final = ord("|")
_COMPOSE_SAMPLE_LINES: Final = 50


@dataclass(frozen=True, slots=True)
class Source:
    """The origin of the lines, and how they were written."""

    host: str
    zone: tzinfo | None = None
    encoding: str | None = None
    """The encoding of text without a byte-order mark; None for UTF-8, or else Windows-1252."""
    has_arrival_times: bool = True
    """Whether an undated line gets the current time as its field `time`."""
    dates_by_file: bool = False
    """Whether an undated line gets the time of the line before, or of the file's last write."""
    patterns: Sequence[Pattern] = ()
    fields: Mapping[str, Any] = field(default_factory=dict)
    """Values for the fields that a line lacks."""
    is_compose: bool = False
    """Whether the lines are the output of `docker compose logs`."""
    on_compose_lines: Callable[[], None] | None = None
    """A function to call when lines look like that output."""


def checked_encoding(name: str) -> str:
    """Return the name of an encoding in which a newline is one byte. Raises ValueError."""
    with suppress(LookupError, ValueError):
        if b"a\n".decode(name, "backslashreplace") == "a\n":
            return name
    raise ValueError(f"expected an encoding that extends ASCII (UTF-16 is detected), got {name!r}")


class Flush(IntEnum):
    """The part of the input that counts as complete."""

    ENTRIES = 0
    """Only entries that another one follows."""
    LINES = 1
    ALL = 2
    """Also a line without its end."""


class Batch:
    """The records of the next transaction, and counts of their lines."""

    def __init__(self, record_bytes_max: int = MiB) -> None:
        self.record_bytes_max = record_bytes_max
        self.window = min(MiB, 200 * record_bytes_max)
        """Most bytes of input in one entry. The size of a batch derives from it."""
        self.records: list[Record] = []
        self.counts: Counter[str] = Counter()
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._bytes >= self.window or len(self.records) >= 4000

    def add(self, row: Row) -> bool:
        _, value, headers, ms = row
        self.records.append(Record(value, None, headers, ms))
        self._bytes += len(value or b"")
        return True

    def clear(self) -> Counter[str]:
        """Empty the batch, and return its counts."""
        counts = self.counts + Counter(stored=len(self.records))
        self.records, self._bytes = [], 0
        self.counts.clear()
        return counts


def wide_encoding(head: bytes) -> str | None:
    """Return the codec of text that begins in UTF-16 or UTF-32, with its byte order."""
    name = next((name for name, pattern in BEGINNINGS.items() if pattern.match(head)), None)
    if name in ("utf-16", "utf-32"):
        return f"{name}-le" if head[0] == 0xFF else f"{name}-be"
    return None if name == "utf-8-sig" else name


def check_text(head: bytes) -> None:
    """Raise NotPlainText if a file begins like binary data. A crash may leave runs of NUL."""
    to_plain_text([head])  # refuses other compressions by name
    if wide := wide_encoding(head):
        head = head.decode(wide, "replace").encode()
    text, count = _CONTROL.subn(b"", head[: 8 * KiB])
    if count > 2 + len(text) // 20:
        raise NotPlainText("it is binary, not text")


class EntryReader(RecognizingConverter):
    """A converter of one file's bytes. It keeps no text: the caller offers the rest again."""

    def __init__(
        self, batch: Batch, source: Source, file: str | None, head: bytes, clock: Clock
    ) -> None:
        """`head` is the beginning of the file."""
        super().__init__(batch, None, is_repeatable=not source.has_arrival_times, clock=clock)
        self._batch, self._wide = batch, wide_encoding(head)
        self._options = source
        self._previous_ms: int | None = None
        self._has_newlines = b"\n" in head
        self._encoding = self._wide or (
            None if head.startswith(codecs.BOM_UTF8) else source.encoding
        )
        names = {"host": source.host, "file": file}
        self._source = {k: v.encode(errors="replace").decode() for k, v in names.items() if v}

    def read(self, data: bytes, flush: Flush) -> int:
        """Add the first complete entries of `data` to the batch; return their size in bytes."""
        if not self._wide and data[:1] == b"\0" and (text := data.lstrip(b"\0")):
            return len(data) - len(text)  # the hole that copytruncate leaves
        is_full, lines_max = len(data) >= self._batch.window, max(1, self._batch.window // 256)
        *lines, rest = self._split(data, lines_max)
        is_capped = len(lines) == lines_max
        if flush is Flush.ALL and rest and not is_capped:
            lines.append(rest)
        texts = self._recode(lines)
        if b"\r" in data:
            texts = [text.removesuffix(b"\r") for text in texts]
        if _BAR in data:
            self._report_compose_lines(texts)
        count = self._join(texts, Flush.ENTRIES if is_capped else flush)
        if not count and (is_full or is_capped):
            if not lines:
                return self._add_beginning(data)
            count = self._join_full_window(texts)
        newline = len("\n".encode(self._wide or "ascii"))
        return min(len(data), sum(map(len, lines[:count])) + count * newline)

    def read_settled(self, data: bytes, size: int) -> int:
        """Add the entries that have waited long enough, in the first `size` bytes of `data`.

        Return their size in bytes. Only interleaved input has any that `read` has left.
        """
        return 0

    def _report_compose_lines(self, lines: list[bytes]) -> None:
        if report := self._options.on_compose_lines:
            candidates = (line for line in lines if _BAR in line)
            if any(map(is_compose_line, islice(candidates, _COMPOSE_SAMPLE_LINES))):
                report()

    def _split(self, data: bytes, count: int) -> list[bytes]:
        if not self._wide:
            has_only_returns = not self._has_newlines and b"\n" not in data and b"\r" in data[:-1]
            return data.split(b"\r" if has_only_returns else b"\n", count)
        text = data.decode(self._wide, "replace")
        return [line.encode(self._wide) for line in text.split("\n", count)]

    def _recode(self, lines: list[bytes]) -> list[bytes]:
        if not self._encoding:
            return lines
        return [line.decode(self._encoding, "backslashreplace").encode() for line in lines]

    def _add_beginning(self, data: bytes) -> int:
        """Add the whole characters of a line that exceeds the window; return their size."""
        decoder = codecs.getincrementaldecoder(self._encoding or "utf-8")("replace")
        decoder.decode(data)
        size = len(data) - len(decoder.getstate()[0])
        self.add(self._recode([data[:size]])[0], is_cut=True)
        return size

    def _join(self, lines: list[bytes], flush: Flush) -> int:
        """Add the complete entries, and return the number of their lines."""
        groups, count = self._group([*map(self.unwrap, lines)], flush)
        self._add_groups(groups)
        return count

    def _join_full_window(self, lines: list[bytes]) -> int:
        """Add entries although none is known to be complete; return the number of their lines."""
        return self._join(lines, Flush.ALL)

    def _group(self, lines: list[Entry], flush: Flush) -> tuple[list[list[Entry]], int]:
        """Recognize the lines; return those of each complete entry, and their number."""
        groups: list[list[Entry]] = []
        partial: dict[str, list[Entry]] = {}
        """The parts of a container's split line, for stdout and stderr."""
        start = complete = count = 0
        is_first = True
        for number, line in enumerate(lines):
            if not partial:
                start, is_first = number, True
            entry = line
            if entry.is_partial or (partial and _stream(entry) in partial):
                partial.setdefault(_stream(entry), []).append(entry)
                if entry.is_partial:
                    continue
                entry = _joined(partial.pop(_stream(entry)), b"")
            self.recognize(entry)
            is_plain = entry.header is None and entry.fields is None
            may_resume = is_plain and _may_resume(groups, complete, entry)
            if may_resume and _RESUMED.match(entry.raw):
                groups[complete].extend(chain(*groups[complete + 1 :], [entry]))
                del groups[complete + 1 :]
            elif groups and (_continues if is_plain else _completes_caption)(groups[-1], entry):
                groups[-1].append(entry)
            else:
                if is_first and not may_resume:  # no position may lie within a split line
                    complete, count = len(groups), start
                groups.append([entry])
            is_first = False
        if flush is Flush.ALL or (flush is Flush.LINES and not partial):
            for parts in partial.values():
                groups.append([_joined(parts, b"")])
                self.recognize(groups[-1][0])
            complete, count = len(groups), len(lines)
        elif flush is Flush.LINES and is_first:
            complete, count = len(groups), start
        return groups[:complete], count

    def _add_groups(self, groups: list[list[Entry]]) -> None:
        for lines in groups:
            if len(lines) == 1:
                self.add_entry(lines[0])
                continue
            for group in split_crashes(lines):
                while len(group) > 1 and not group[-1].raw.strip():
                    group.pop()
                self.add_entry(_joined(group, b"\n"))

    def _complete(
        self,
        entry: Entry,
        line: dict[str, Any],
        headers: dict[str, str],
        ms: int | None,
        marks: list[str],
    ) -> int | None:
        """Add the fields from the text and the options. They displace none that the line has."""
        options, text = self._options, line.get("message")
        if type(text) is str:
            for pattern in options.patterns:
                ms = self._add_match(pattern(text), line, ms, marks)
            if entry.fields is None or entry.journal:
                if '" ' in text:
                    prefix = entry.header or entry.wrapper or entry.journal or entry.container
                    add_request(line, text, options.fields, prefix is not None)
                may_be_crash = "level" in line and not (entry.header and entry.header.level)
                if "\n" in text or (may_be_crash and CRASH.match(entry.raw)):
                    self._add_exception_type(line, text)
        self._read_traceback_fields(line)
        if entry.header and entry.header.host:
            line.setdefault("syslog.host", entry.header.host)
        if options.fields or options.patterns:
            for name, value in options.fields.items():
                line.setdefault(name, value)
            for name in ("level", "logger"):
                if type(value := line.get(name)) is str and 0 < len(value) <= NAME_CHARS_MAX:
                    headers.setdefault(name, value)
        if ms is None and options.dates_by_file:
            written_ms = max(1, int(self._clock.written_at * 1000))
            ms = min(self._previous_ms or written_ms, written_ms)
            line["time"] = EPOCH + ms * 1000 * MICROSECOND
        self._previous_ms = ms
        return ms

    def _read_traceback_fields(self, line: dict[str, Any]) -> None:
        for name in TRACEBACK_FIELDS:
            if name in line and type(line[name]) is str:
                self._add_exception_type(line, line[name])

    def _add_exception_type(self, line: dict[str, Any], text: str) -> None:
        if "exception.type" not in self._options.fields and (name := exception_type(text)):
            line.setdefault("exception.type", name)

    def _add_match(
        self, found: dict[str, Any], line: dict[str, Any], ms: int | None, marks: list[str]
    ) -> int | None:
        """Add a pattern's fields, and return the line's time in ms."""
        is_undated = ms is None and "undated" in marks
        if is_undated and "time" in found and (ms := self._extract_time(found, ["time"], line)):
            marks.remove("undated")
            found.pop("time", None)
        add_fields(line, {k: v for k, v in found.items() if line.get(k) != v}, "pattern")
        return ms

    def _shorten(
        self, line: dict[str, Any], headers: dict[str, str], ms: int | None, raw: bytes, room: int
    ) -> bytes:
        """Spread a long entry's text over several records: add all but the last, and return it."""
        piece = {k: v for k, v in as_text(line, b"").items() if len(str(v)) <= _PIECE_BYTES_MIN}
        piece |= {"cut": True, **self._source}
        piece |= {k: v for k, v in self._options.fields.items() if line.get(k) is v}
        text, at = raw.decode(), 0
        size = room - len(msgspec.json.encode(piece))
        if size < _PIECE_BYTES_MIN:
            limit = self._batch.record_bytes_max
            raise RecordTooLarge(f"the stream's max.message.bytes, {limit}, is too small for logs")
        while True:
            value = msgspec.json.encode(piece | {"message": text[at : at + size]})
            if len(value) > room:
                size = size * 3 // 4
            elif (at := at + size) >= len(text):
                return value
            else:
                self._batch.add((None, value, headers, ms or self._arrival_ms))


def _stream(entry: Entry) -> str:
    return str(entry.wrapper.get("stream")) if entry.wrapper else ""


def _joined(entries: list[Entry], separator: bytes) -> Entry:
    raw = separator.join(each.raw for each in entries)
    is_recoded = any(each.is_recoded for each in entries)
    return msgspec.structs.replace(entries[0], raw=raw, is_recoded=is_recoded)


def _may_resume(groups: list[list[Entry]], at: int, entry: Entry) -> bool:
    """Return whether the groups after `at`, and `entry`, may be the message of its exception."""
    if not 0 < len(groups) - at <= _MESSAGE_LINES_MAX or not (header := groups[at][0].header):
        return False
    return header.level in ("WARNING", "ERROR", "CRITICAL") and all(
        _without_time(each[0]) == _without_time(entry) for each in groups[at:]
    )


def _completes_caption(group: list[Entry], entry: Entry) -> bool:
    """Give a caption the level of the line after it; return False for any other two lines."""
    caption, header = group[-1].header, entry.header
    if not (caption and caption.is_caption and header and header.us is None):
        return False
    caption.level = header.level
    return True


def _continues(group: list[Entry], entry: Entry) -> bool:
    """Return whether a line without a time and level belongs to the lines before it."""
    first, last, text = group[0], group[-1].raw, entry.raw
    if first.fields is not None or not first.raw:
        return False
    if (first.wrapper or entry.wrapper) and _without_time(first) != _without_time(entry):
        return False
    if first.header is None and len(group) == 1 and first.raw not in (_PYTHON, _PYTHON_GROUP):
        return bool(_FRAME.match(text))
    if text == _PYTHON and first.header is None:
        return not last  # a chained exception follows a blank line
    if not text or _TRACE.match(text):
        return True
    # Python's exception, of any name, follows the last frame and its source.
    return last[:2] == b"  " and any(each.raw.startswith(b'  File "') for each in group[-9:])


def _without_time(entry: Entry) -> dict[str, Any]:
    return {**(entry.wrapper or {}), "time": None}
