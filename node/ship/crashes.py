"""Separation of uncaught exceptions from the lines that happen to precede them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from ..log_lines.formats import CRASH, EXCEPTION, Header
from ..log_lines.recognition import Entry

_CHAINED: Final = (b"During handling of the above", b"The above exception was")
_PYTHON: Final = (b"Traceback ", b"  + Exception Group ")
_SYNTAX_ERROR: Final = re.compile(rb'  File "[^"]*+", line \d++$')
_FRAME: Final = re.compile(rb"\s++at \S")


def split_crashes(group: list[Entry]) -> Iterator[list[Entry]]:
    """Yield the records in a line and its continuations, and mark those that are crashes.

    A warning keeps its own traceback, and an error all. Below those levels, a Python traceback that
    is logged on purpose looks like a crash.
    """
    first, header = group[0], group[0].header
    level = header.level if header else None
    if level is None:
        first.is_crash = bool(_crash_starts(group)) or _has_stack_trace(group)
    elif header and level not in ("ERROR", "CRITICAL"):
        starts = [each for each in _crash_starts(group) if each]
        if starts and level == "WARNING" and group[starts[0]].raw.startswith(_PYTHON):
            del starts[0]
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
        is_start = CRASH.match(entry.raw) or (number <= 1 and _SYNTAX_ERROR.match(entry.raw))
        if is_start and not previous.startswith(_CHAINED):
            starts.append(number)
        previous = entry.raw or previous
    return starts


def _has_stack_trace(group: list[Entry]) -> bool:
    """Return whether the lines show an exception of Java or JavaScript, not a dump of threads."""
    has_exception = any(EXCEPTION.match(each.raw) for each in group)
    return has_exception and any(_FRAME.match(each.raw) for each in group)
