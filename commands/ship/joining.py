"""Joining of lines with the tracebacks that follow them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

import msgspec

from cute_logger.node.log_lines.parsing import Entry, LineParser

from .crashes import split_crashes
from .entries import Flush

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


class Joiner:
    """A joiner of one writer's lines. It keeps none: the caller offers the rest again."""

    def __init__(self, parser: LineParser) -> None:
        self._parser = parser

    def group(self, lines: list[Entry], flush: Flush) -> tuple[list[list[Entry]], int]:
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
            self._parser.recognize(entry)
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
                self._parser.recognize(groups[-1][0])
            complete, count = len(groups), len(lines)
        elif flush is Flush.LINES and is_first:
            complete, count = len(groups), start
        return groups[:complete], count


def entries_of(groups: list[list[Entry]]) -> Iterator[Entry]:
    """Yield each group of lines as one entry, or as two if it ends in a crash."""
    for lines in groups:
        if len(lines) == 1:
            yield lines[0]
            continue
        for group in split_crashes(lines):
            while len(group) > 1 and not group[-1].raw.strip():
                group.pop()
            yield _joined(group, b"\n")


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
