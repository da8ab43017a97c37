"""Joining of lines with the tracebacks that follow them."""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain
from typing import Final

import msgspec

from cute_logger.node.log_lines.formats import Header
from cute_logger.node.log_lines.parsing import Entry, LineParser

from .crashes import split_crashes
from .decorations import FRAME, HEADING, is_boxed, undecorated
from .entries import Flush
from .messages import Group, MessageSearch, is_same_output
from .text_fields import Pattern

_HEADINGS: Final = (HEADING, b"  + Exception Group " + HEADING)
_FRAME: Final = re.compile(rb'\s++(?:at \S|File "|\.\.\. \d++ )|Caused by: ')
"""A line that continues any text."""
_TRACE: Final = re.compile(
    rb"\s|Traceback \(most|Stack \(most|Stack trace:|#\d++ |Caused by: |goroutine \d++ \[|\[signal "
    rb"|During handling of the above|The above exception was|created by \S|[\])}],?$"
    rb"|[\w.$]++(?:(?<=.Error)|(?<=Exception)|(?<=Throwable))(?::|$)|Error: "
    rb"|(?:DETAIL|HINT|CONTEXT|LINE \d++|\[SQL|\[parameters): |\(Background on this error"
    rb"|(?:[\w/-]++\.[\w./-]*+|panic)\(.*+(?<=\))"
    rb'|\[stacktrace\]|\[previous exception\] |"\}(?: \[\]| \{.*)? ?$'  # Laravel
)
"""A line that continues a logger's line, or a traceback."""
_RESUMED: Final = re.compile(
    rb"\s++at \S|During handling of the above|The above exception was|\[stacktrace\]"
)
"""A line that shows that the text before it was an exception's message."""
_EXCEPTION_NAME: Final = re.compile(rb"[\w.<>\x80-\xff]++(?::|\s*+$)")
_MESSAGE_LINES_MAX: Final = 10
_FRAME_LINES_MAX: Final = 200
"""Most lines of one frame in loguru, which prints the values of its variables."""


class Joiner:
    """A joiner of one writer's lines. It keeps none: the caller offers the rest again."""

    def __init__(self, parser: LineParser, patterns: Sequence[Pattern]) -> None:
        self._parser = parser
        self._patterns = patterns

    def group(self, lines: list[Entry], flush: Flush, settled: int = 0) -> tuple[list[Group], int]:
        """Recognize the lines; return those of each complete entry, and their number.

        The first `settled` lines have waited long enough for a continuation.
        """
        groups, boundaries = self._group_tracebacks(lines, flush)
        settled_groups = bisect([*accumulate(map(len, groups))], settled) if settled else 0
        search = MessageSearch(groups, self._patterns, settled_groups)
        search.run()
        limit = search.unfinished if flush is Flush.ENTRIES else len(groups)
        end, count = boundaries.popitem()
        while end > limit or end in search.continuations:
            end, count = boundaries.popitem()
        return _merged(groups[:end], search.continuations), count

    def _group_tracebacks(
        self, lines: list[Entry], flush: Flush
    ) -> tuple[list[Group], dict[int, int]]:
        """Group each line with those whose form shows that they continue it.

        Also return the boundaries at which reading may stop: numbers of lines by number of groups.
        """
        groups: list[Group] = []
        boundaries = {0: 0}
        partial: dict[str, list[Entry]] = {}
        """The parts of a container's split line, for stdout and stderr."""
        start = complete = 0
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
            header = entry.header
            may_resume = is_continuation = False
            if header is None and entry.fields is None and groups:
                may_resume = _may_resume(groups, complete, entry)
                is_continuation = _continues(groups[-1], entry)
            elif header and header.us is None and groups:
                is_continuation = _completes_caption(groups[-1], header)
            if may_resume and _RESUMED.match(undecorated(entry.raw)):
                groups[complete].extend(chain(*groups[complete + 1 :], [entry]))
                del groups[complete + 1 :]
            elif is_continuation:
                groups[-1].append(entry)
            else:
                if is_first and not may_resume:  # no position may lie within a split line
                    complete = len(groups)
                    boundaries[complete] = start
                groups.append([entry])
            is_first = False
        if flush is Flush.ALL or (flush is Flush.LINES and not partial):
            groups += map(self._unfinished_line, partial.values())
            boundaries[len(groups)] = len(lines)
        elif flush is Flush.LINES and is_first:
            boundaries[len(groups)] = start
        return groups, boundaries

    def _unfinished_line(self, parts: list[Entry]) -> Group:
        entry = _joined(parts, b"")
        self._parser.recognize(entry)
        return [entry]


def _merged(groups: list[Group], continuations: set[int]) -> list[Group]:
    if not continuations:
        return groups
    merged: list[Group] = []
    for index, group in enumerate(groups):
        if index in continuations:
            merged[-1] += group
        else:
            merged.append(group)
    return merged


def entries_of(groups: list[Group]) -> Iterator[Entry]:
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


def _may_resume(groups: list[Group], at: int, entry: Entry) -> bool:
    """Return whether the groups after `at`, and `entry`, may be the message of its exception."""
    if not 0 < len(groups) - at <= _MESSAGE_LINES_MAX or not (header := groups[at][0].header):
        return False
    return header.level in ("WARNING", "ERROR", "CRITICAL") and all(
        is_same_output(each[0], entry) for each in groups[at:]
    )


def _completes_caption(group: list[Entry], header: Header) -> bool:
    """Give a caption the level of the undated line after it; return False for other lines."""
    caption = group[-1].header
    if not (caption and caption.is_caption):
        return False
    caption.level = header.level
    return True


def _continues(group: list[Entry], entry: Entry) -> bool:
    """Return whether a line without a time and level belongs to the lines before it."""
    first = group[0]
    if first.fields is not None or not first.raw:
        return False
    if (first.wrapper or entry.wrapper) and not is_same_output(first, entry):
        return False
    is_after_text = first.header is None and len(group) == 1
    if is_after_text and undecorated(first.raw).rstrip() not in _HEADINGS:
        return bool(_FRAME.match(entry.raw))
    last = group[-1].raw
    text = undecorated(entry.raw)
    if text.rstrip() == HEADING:
        return first.header is not None or not last.strip()  # a chained one follows a blank line
    if text != entry.raw and is_boxed(entry.raw):
        return is_boxed(last) or b" Sub-exception #" in entry.raw
    if not text or _TRACE.match(text):
        return True
    if text.startswith(b"[NOTE] "):  # rich's form of an exception's note
        return any(is_boxed(line.raw) for line in group[-_MESSAGE_LINES_MAX:])
    return _is_python_exception(group, text)


def _is_python_exception(group: list[Entry], text: bytes) -> bool:
    """Return whether `text` is in the place of an exception of any name: after the last frame."""
    last = group[-1].raw
    if last[:2] == b"  " and any(line.raw.startswith(FRAME) for line in group[-9:]):
        return True
    if not _EXCEPTION_NAME.match(text):
        return False
    for line in reversed(group[-_FRAME_LINES_MAX:]):
        above = undecorated(line.raw)
        if above.startswith(FRAME) or is_boxed(line.raw):
            return True
        if above[:1].strip():
            break
    return False
