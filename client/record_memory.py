"""The memory of decoded records: estimates by which readers limit it, and its release."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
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
