"""Joining of input in which the lines of several containers are interleaved.

The last line of any container may still be continued. So a line is added only once it has
settled: enough further input has arrived, or enough time has passed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from cute_logger.node.log_lines.parsing import Entry

from .entries import Flush
from .joining import Joiner


class _Span(NamedTuple):
    """The lines of one record, and the indexes of the first and the last among all lines."""

    first: int
    last: int
    entries: list[Entry]


def group_interleaved(
    joiner: Joiner, lines: list[Entry], settled: int, *, must_advance: bool
) -> tuple[list[list[Entry]], int]:
    """Return the records before the last boundary in `settled` lines, and their line count.

    A boundary lies within no container's record. `must_advance` also accepts a later one.
    """
    spans = _spans(joiner, lines, 0 if must_advance else settled)
    count = 0
    for boundary in _boundaries(spans):
        if boundary > settled and (count or not must_advance):
            break
        count = boundary
    return [span.entries for span in spans if span.first < count], count


def _spans(joiner: Joiner, entries: list[Entry], settled: int) -> list[_Span]:
    """Return the records of all containers, in the order of their first lines."""
    by_container: defaultdict[tuple[str, ...], list[int]] = defaultdict(list)
    for index, entry in enumerate(entries):
        entry.is_partial = False  # each entry must remain one line
        container = tuple(entry.origin.values()) if entry.origin else ()
        by_container[container].append(index)
    spans = []
    for indexes in by_container.values():
        own = [entries[index] for index in indexes]
        groups, _ = joiner.group(own, Flush.ALL, bisect_left(indexes, settled))
        start = 0
        for group in groups:
            end = start + len(group)
            spans.append(_Span(indexes[start], indexes[end - 1], group))
            start = end
    return sorted(spans)


def _boundaries(spans: list[_Span]) -> Iterator[int]:
    """Yield each number of lines after which no record is unfinished."""
    end = 0
    for first, last, _ in spans:
        if first == end:
            yield end
        if last >= end:
            end = last + 1
    yield end
