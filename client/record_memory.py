"""The memory of decoded records: estimates by which readers limit it, and its release."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from operator import attrgetter
from typing import Any

from .record import Record

RECORD_BYTES = 200
"""Memory of a record beyond its key, value and headers."""
HEADER_BYTES = 250
"""Memory of a header beyond its name and value."""


_headers_of = attrgetter("headers")


def headers_memory(records: Sequence[Record]) -> int:
    """Return the memory of the records' headers, without their names and values."""
    return HEADER_BYTES * sum(map(len, map(_headers_of, records)))


def memory_of(records: Sequence[Record]) -> int:
    return sum(map(_record_memory, records))


def prefix_within(records: Sequence[Record], memory_max: int) -> int:
    """Return how many of the first records fit into `memory_max`."""
    return bisect_right([*accumulate(map(_record_memory, records))], memory_max)


def split_by_memory(records: list[Record], memory_max: int) -> list[tuple[list[Record], int]]:
    """Return pieces of `records` with their memory. Only a single record exceeds `memory_max`."""
    totals = [0, *accumulate(map(_record_memory, records))]
    pieces = []
    start = 0
    while start < len(records):
        end = max(start + 1, bisect_right(totals, totals[start] + memory_max) - 1)
        pieces.append((records[start:end], totals[end] - totals[start]))
        start = end
    return pieces


@contextmanager
def emptied_on_failure[C: list[Any] | dict[Any, Any]](items: C) -> Iterator[C]:
    """Empty a collection of records or jobs if the block raises, since the traceback keeps it."""
    try:
        yield items
    except BaseException:
        items.clear()
        raise


def _record_memory(record: Record) -> int:
    size = RECORD_BYTES + len(record.key or b"") + len(record.value or b"")
    for name, value in record.headers.items():
        size += HEADER_BYTES + len(name) + len(value)
    return size
