"""The entries of a value tree in LMDB, and iteration over them.

    key    value as `values.encode` has it │ offset, u64 big-endian         LMDB's value is empty

Entries therefore sort by value, and by offset among equal values.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    import lmdb

META_KEY: Final = b"\0"
"""The key of the tree's metadata, below all entries."""
FIRST_KEY: Final = b"\1"
"""A lower bound of all entries' keys."""
OFFSET_SIZE: Final = 8
_new: Final = tuple.__new__
"""Makes a named tuple in a third of the time that calling its class takes."""


class Hit(NamedTuple):
    """An index entry: the record at `offset` has `value`, unless it was removed since."""

    value: bytes
    """The value as the tree encodes it."""
    offset: int


class TreeResult(NamedTuple):
    """The result of one search in the tree."""

    through: int
    """The offset below which the tree was complete at the time of the search."""
    hits: list[Hit]
    stopped_at: Hit | None
    """The last entry visited; None if the range has no more."""


def find_entries(
    cursor: lmdb.Cursor,
    start: bytes,
    end: bytes,
    offsets: range,
    count_max: int,
    visits_max: int,
    through: int,
    is_reverse: bool,
) -> TreeResult:
    """Return the entries with keys in `[start, end)`; see `ValueIndex.find` for the limits."""
    hits: list[Hit] = []
    last: Hit | None = None
    for number, key in enumerate(keys_between(cursor, start, end, is_reverse)):
        if len(hits) == count_max or number == visits_max:
            return TreeResult(through, hits, last)
        offset = int.from_bytes(key[-OFFSET_SIZE:])
        last = _new(Hit, (key[:-OFFSET_SIZE], offset))
        if offset in offsets and offset < through:
            hits.append(last)
    return TreeResult(through, hits, None)


def keys_between(
    cursor: lmdb.Cursor, start: bytes, end: bytes, is_reverse: bool
) -> Iterator[bytes]:
    """Yield the entries in `[start, end)`, descending if `is_reverse`."""
    if is_reverse:
        is_there = cursor.prev() if cursor.set_range(end) else cursor.last()
        if not is_there:
            return
        for found in cursor.iterprev(keys=True, values=False):
            key = bytes(found)
            if key < start or key == META_KEY:
                return
            yield key
    elif cursor.set_range(max(start, FIRST_KEY)):
        for found in cursor.iternext(keys=True, values=False):
            key = bytes(found)
            if key >= end:
                return
            yield key


def entry(value: bytes, offset: int) -> bytes:
    return value + offset.to_bytes(OFFSET_SIZE, "big")


def split(key: bytes) -> Hit:
    return Hit(bytes(key[:-OFFSET_SIZE]), int.from_bytes(key[-OFFSET_SIZE:], "big"))
