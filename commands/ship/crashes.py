"""Separation of uncaught exceptions from the lines that happen to precede them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from cute_logger.node.log_lines.formats import CRASH, EXCEPTION, Header
from cute_logger.node.log_lines.parsing import Entry

from .decorations import is_boxed, undecorated

CHAINED: Final = (b"During handling of the above", b"The above exception was")
_PYTHON: Final = (b"Traceback ", b"  + Exception Group ")
_SYNTAX_ERROR: Final = re.compile(rb'  File "[^"]*+", line \d++\s*+$')
_FRAME: Final = re.compile(rb"\s++at \S")
_PYTHON_FRAME: Final = re.compile(rb'[ |]++File "[^"]*+", line \d++, in (\S++)')
_OUTERMOST: Final = (b"<module>", b"_run_module_as_main", b"_bootstrap_inner", b"Greenlet.run")
"""The functions in which a Python script, module, thread or greenlet begins."""
_BOXED_FRAME_LINES: Final = 3
"""Number of lines over which a box may wrap a frame's path and function."""


def split_crashes(group: list[Entry]) -> Iterator[list[Entry]]:
    """Yield the records in a line and its continuations, and mark those that are crashes.

    A warning keeps its own traceback, and an error all. Below those levels, an exception that is
    caught and logged at a Python module's top level looks like a crash.
    """
    first, header = group[0], group[0].header
    level = header.level if header else None
    if level is None:
        first.is_crash = bool(_crash_starts(group)) or has_stack_trace(group)
    elif header and level not in ("ERROR", "CRITICAL"):
        starts = [each for each in _crash_starts(group) if each]
        if starts and level == "WARNING" and _is_python_heading(group[starts[0]]):
            del starts[0]
        spans = pairwise([*starts, len(group)])
        starts = [start for start, end in spans if not _was_caught(group[start:end])]
        if starts:
            yield group[: starts[0]]
            group = group[starts[0] :]
            group[0].is_crash = True
            if group[0].wrapper is None:  # a wrapper has the exact time
                group[0].header = Header(header.us, header.has_zone, service=header.service)
    yield group


def _crash_starts(group: list[Entry]) -> list[int]:
    starts, previous = [], b""
    for number, entry in enumerate(group):
        raw = undecorated(entry.raw)
        is_start = CRASH.match(raw) or (number <= 1 and _SYNTAX_ERROR.match(raw))
        if is_start and not previous.startswith(CHAINED):
            starts.append(number)
        previous = raw.rstrip() or previous
    return starts


def _is_python_heading(entry: Entry) -> bool:
    return undecorated(entry.raw).startswith(_PYTHON)


def _was_caught(lines: list[Entry]) -> bool:
    """Return whether the lines are a Python traceback that ends before the top of the stack.

    The first frame is the one that caught the exception. In a chain, the last traceback counts.
    """
    starts = [number for number, line in enumerate(lines[:-1], 1) if _is_python_heading(line)]
    if not (starts and _is_python_heading(lines[0])):
        return False
    below = [line.raw for line in lines[starts[-1] : starts[-1] + _BOXED_FRAME_LINES]]
    if is_boxed(below[0]):
        return not any(name in raw for raw in below for name in _OUTERMOST)
    is_spaced = not below[0].strip(b" |")
    if is_spaced or any(line.raw.startswith(b'> File "') for line in lines):
        return True  # loguru's forms, which also show the frames above the one that caught it
    frame = _PYTHON_FRAME.match(below[0])
    return frame is not None and not frame[1].endswith(_OUTERMOST)


def has_stack_trace(group: list[Entry]) -> bool:
    """Return whether the lines show an exception of Java or JavaScript, not a dump of threads."""
    has_exception = any(EXCEPTION.match(each.raw) for each in group)
    return has_exception and any(_FRAME.match(each.raw) for each in group)
