"""The search for the further lines of an exception's message, which look like any other text.

Most runtimes print the frames after the message, which proves where it ends. Python prints the
message last, so the end of a chain's last message has to be estimated.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise, takewhile
from typing import Final

from cute_logger.common.moments import timestamp_us
from cute_logger.node.log_lines.formats import CRASH
from cute_logger.node.log_lines.parsing import Entry

from .crashes import CHAINED, has_stack_trace
from .decorations import FRAME, HEADING, undecorated
from .text_fields import Pattern

Group = list[Entry]
"""A line, and the lines that are known to continue it."""

_LINES_MAX: Final = 2000
_UNINDENTED_MAX: Final = 200
"""Number of unindented lines in a row that is taken for a program's output."""
_UNLOGGED_MAX: Final = 10
"""Most lines of a message without a structure, if no logger's line is before or after it."""
_HEADINGS_MAX: Final = 3
"""Most unindented lines in a row within an outline, such as pydantic's list of fields."""
_DELAY_MAX_US: Final = 1_000_000

_TYPE: Final = rb"[\w.$\\]++(?:(?<=Error)|(?<=Exception)|(?<=Throwable))(?: \[\w++\]| \(\w++\))?:"
_EXCEPTION: Final = re.compile(
    rb"\s*+(?:Caused by: |Suppressed: |---> |panic: |(?>\w++\.)++[A-Z][\w$]*+: |%b)|%b"
    % (_TYPE, CRASH.pattern)
)
"""The first line of an exception."""
_LOGGED_EXCEPTION: Final = re.compile(rb" " + _TYPE)
_FRAMES: Final = re.compile(
    rb"\s++at \S|\tfrom \S+:\d|goroutine \d++ \[|Stack trace:|stack backtrace:"
    rb"|note: run with `RUST_BACKTRACE"
)
"""The first line after a message."""
_FURTHER_FRAME: Final = re.compile(
    rb"\s|$|#\d++ |goroutine \d++ \[|created by \S|(?:[\w/-]++\.[\w./-]*+|panic)\(.*+(?<=\))"
)
_RAISE: Final = re.compile(rb"\b(?:raise|assert)\b")
_BUILT_IN_MESSAGE: Final = re.compile(
    rb"(?:KeyError: (?:'.*'|\d++)|ZeroDivisionError: .* by zero|IndexError: .* out of range"
    rb"|AttributeError: .* has no attribute '\w++'|NameError: name '\w++' is not defined"
    rb"|TypeError: '\w++' object is not \w++|ValueError: invalid literal for .*"
    rb"|\w++: \[Errno \d++\] .*)\s*+"
)
"""The usual exceptions of Python itself, which have one line."""
_OTHER_LOGGER: Final = re.compile(
    rb'(?!\s)(?:(?:[^a-z]|(?<=[A-Z])[a-z]{2}\b){0,30}?\d:\d\d:\d\d|.* HTTP/[\d.]++" \d)'
)
"""A request, or a line that begins with a time in an unknown format."""


class MessageSearch:
    """One search among consecutive groups of lines."""

    def __init__(self, groups: list[Group], patterns: Sequence[Pattern], settled: int) -> None:
        """The first `settled` groups have waited long enough for a continuation."""
        self._groups = groups
        self._patterns = patterns
        self._settled = settled
        self.continuations: set[int] = set()
        """Indexes of the groups that belong to the group before."""
        self.unfinished = len(groups)
        """Index of the first group whose message may go on in later input."""

    def run(self) -> None:
        for index, (group, following) in enumerate(pairwise(self._groups)):
            if following[0].header or following[0].fields is not None:
                continue
            first = group[0]
            if len(group) == 1 and not first.header:
                is_text = b":" not in first.raw or not _EXCEPTION.match(first.raw)
                if is_text or first.fields is not None or index + 1 in self.continuations:
                    continue
            if exception := _python_exception(group):
                count = self._python_message(index, *exception)
            else:
                count = self._message_before_frames(index)
            self.continuations.update(range(index + 1, index + 1 + count))

    def _python_message(self, index: int, exception: bytes, source: bytes) -> int:
        """Return the number of groups that continue the traceback at `index`."""
        text, is_bounded = self._text_after(index, is_python=True)
        after = self._at(index + 1 + len(text))
        lines = [undecorated(entry.raw) for group in text for entry in group if entry.raw.strip()]
        is_chained = bool(lines) and lines[-1].startswith(CHAINED)
        if is_chained and after and CRASH.match(undecorated(after[0].raw)):
            return len(text) + 1
        if b":" not in exception:  # it has no message
            return 0
        text = [*takewhile(self._lacks_own_fields, text)]
        if _is_whole_message(exception, source):
            return _outline_length(text)  # the exception's notes
        is_single_line = _seems_single_line(exception, source)
        is_logged = self._groups[index][0].header or index in self.continuations
        if is_logged or (after and not _is_plain(after[0])):
            is_message = len(lines) > 1 or not is_single_line
        else:
            is_message = len(lines) <= _UNLOGGED_MAX and not is_single_line
        return len(text) if is_message and is_bounded else _outline_length(text)

    def _message_before_frames(self, index: int) -> int:
        """Return the number of groups that lead from the one at `index` to its frames."""
        group = self._groups[index]
        header = group[0].header
        lacks_frames = _lacks_frames(group)
        if not lacks_frames and not (header and header.level in ("WARNING", "ERROR", "CRITICAL")):
            return 0
        text, _ = self._text_after(index, is_python=False)
        end = index + 1 + len(text)
        if not ((after := self._at(end)) and self._may_continue(group, after[0])):
            return 0
        if _EXCEPTION.match(undecorated(after[0].raw)):
            if not header:
                return 0
            is_own = _quotes(group, after) if text else self._is_logged_exception(end)
            return len(text) + 1 if is_own else 0
        if not (lacks_frames and _has_frames(after)):
            return 0
        while (after := self._at(end + 1)) and _FURTHER_FRAME.match(after[0].raw):
            if not self._may_continue(group, after[0]):
                break
            end += 1
        return end - index

    def _is_logged_exception(self, index: int) -> bool:
        """Return whether the group after a logger's line is an exception that leads to frames."""
        if CRASH.match(self._groups[index][0].raw):
            return False
        count = self._message_before_frames(index)
        if self.unfinished == index:
            self.unfinished = index - 1
        return count > 0

    def _text_after(self, index: int, *, is_python: bool) -> tuple[list[Group], bool]:
        """Return the groups that may be the message of one, and whether they end within limits."""
        text: list[Group] = []
        unindented = 0
        while group := self._at(index + 1 + len(text)):
            raw = group[0].raw
            if is_python:
                has_frames = len(group) > 1 and has_stack_trace(group)
                is_end = CRASH.match(undecorated(raw)) or has_frames
            else:
                is_end = _EXCEPTION.match(undecorated(raw)) or _has_frames(group)
            if is_end or not self._may_continue(self._groups[index], group[0]):
                if group is self._groups[-1] and is_end:  # its further lines may decide
                    self.unfinished = min(self.unfinished, index)
                return text, True
            text.append(group)
            unindented = 0 if raw[:1].isspace() else unindented + 1
            if unindented >= _UNINDENTED_MAX or len(text) >= _LINES_MAX:
                return text, False
        if index + 1 < self._settled < len(self._groups):  # a message is written at once
            return text, False
        self.unfinished = min(self.unfinished, index)
        return text, True

    def _may_continue(self, group: Group, entry: Entry) -> bool:
        """Return False for a line that has a format, or was written elsewhere or later."""
        if not _is_plain(entry) or _OTHER_LOGGER.match(entry.raw):
            return False
        if not is_same_output(group[0], entry):
            return False
        if _written_us(entry) - _written_us(group[-1]) > _DELAY_MAX_US:
            return False
        found = (pattern(entry.raw.decode()) for pattern in self._patterns)
        return not any("time" in fields or "level" in fields for fields in found)

    def _lacks_own_fields(self, group: Group) -> bool:
        """Return False for an unindented line that a pattern matches."""
        raw = group[0].raw
        return raw[:1].isspace() or not any(pattern(raw.decode()) for pattern in self._patterns)

    def _at(self, index: int) -> Group | None:
        return self._groups[index] if index < len(self._groups) else None


def is_same_output(entry: Entry, other: Entry) -> bool:
    """Return whether the wrappers of two lines differ in nothing but the time."""
    if not (entry.wrapper or other.wrapper):
        return True
    return {**(entry.wrapper or {}), "time": None} == {**(other.wrapper or {}), "time": None}


def _is_plain(entry: Entry) -> bool:
    return entry.header is None and entry.fields is None


def _written_us(entry: Entry) -> int:
    """Return the time in a line's wrapper; 0 if it has none."""
    time = entry.wrapper.get("time") if entry.wrapper else None
    return (timestamp_us(time) or 0) if type(time) is str else 0


def _python_exception(group: Group) -> tuple[bytes, bytes] | None:
    """Return the line that names a traceback's last exception, and the source that raised it."""
    lines = (undecorated(entry.raw) for entry in reversed(group))
    tail = [*takewhile(lambda raw: not raw.startswith((FRAME, HEADING)), lines)][::-1]
    if len(tail) == len(group):
        return None
    for number, raw in enumerate(tail):
        if raw[:1].strip():
            return raw, b"".join(tail[:number])
    return None


def _is_whole_message(exception: bytes, source: bytes) -> bool:
    """Return whether the exception's line has a literal of the source, or a built-in message."""
    message = exception.partition(b":")[2].strip()
    endings = (b'("%b")' % message, b"('%b')" % message)
    is_literal = bool(message and _RAISE.search(source)) and any(each in source for each in endings)
    return is_literal or _BUILT_IN_MESSAGE.fullmatch(exception) is not None


def _seems_single_line(exception: bytes, source: bytes) -> bool:
    """Return whether the source shows that the interpreter or an extension raised the exception."""
    message = exception.partition(b":")[2].strip()
    if not (source and message) or message.endswith(b":") or rb"\n" in source:
        return False
    return not _RAISE.search(source)


def _outline_length(text: list[Group]) -> int:
    """Return the number of leading groups that are headings with indented lines."""
    length = 0
    for number, group in enumerate(text, 1):
        if group[-1].raw[:1].isspace():
            length = number
        elif number - length > _HEADINGS_MAX:
            break
    return length


def _has_frames(group: Group) -> bool:
    return any(_FRAMES.match(entry.raw) for entry in group)


def _lacks_frames(group: Group) -> bool:
    """Return whether the lines end in an exception whose frames have not begun."""
    for entry in reversed(group):
        if _FRAMES.match(entry.raw):
            return False
        if _EXCEPTION.match(entry.raw):
            return True
    return _LOGGED_EXCEPTION.search(group[0].raw) is not None


def _quotes(logged: Group, traceback: Group) -> bool:
    """Return whether a logger's line ends with the first line of the traceback's message."""
    if _has_frames(logged):
        return False
    first = logged[0].raw.rstrip()
    lines = (undecorated(entry.raw) for entry in traceback)
    unindented = (raw for raw in lines if raw[:1].strip())
    messages = (raw.partition(b": ")[2].rstrip() for raw in unindented)
    return any(message and first.endswith(b" " + message) for message in messages)
