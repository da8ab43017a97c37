"""The offset index of a segment: maps an offset to the file position at which to start scanning.

A file of little-endian u64 entries, ascending:

    high 32 bits   base offset of a batch, minus the segment's
    low 32 bits    the batch's position in the store

One entry per `interval_bytes` of store, none for the batch at position 0: so no entry is zero.
Builds up to 0.3.0 leave zeros after the last entry. An index without entries has no file.

An open index is in memory and holds no descriptor; `save` appends the new entries to the file.

The index is derived. It is never synced before its segment is sealed, and an entry is a hint that
the reader checks: the batch at its position must begin at its offset. An index found wrong at open
(`doubt`) or in use is rebuilt from the store.
"""

from __future__ import annotations

import errno
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from contextlib import closing
from itertools import islice
from operator import lt
from typing import NamedTuple

from ..filesystem import FileSystem, read_around_bad_blocks

assert sys.byteorder == "little", "the index is read as native little-endian integers"

_ENTRY_SIZE = 8
_ROOM_BYTES_MIN = 4096
_LOW = 2**32 - 1
_FILE_BYTES_MAX = 64 * 1024 * 1024
"""The size limit of an index file; no real one is as large."""

RELATIVE_OFFSET_MAX = _LOW
POSITION_MAX = _LOW


class IndexEntry(NamedTuple):
    relative_offset: int
    position: int


START = IndexEntry(0, 0)
"""The implicit first entry of every index: the segment's first batch."""


class OffsetIndex:
    """A sparse map from relative offset to position, held in memory and saved to one file.

    Entries ascend in both offset and position. The file may lag behind memory, and no descriptor
    stays open between calls.
    """

    def __init__(self, files: FileSystem, path: str, interval_bytes: int) -> None:
        """Begin an index that has no file yet."""
        self.path = path
        self.doubt: str | None = None
        """The reason why the entries found at open were dropped, if they were."""
        self._files = files
        self._interval_bytes = interval_bytes
        self._entries = array("Q")
        self._saved = 0
        """The number of entries already written to the file."""
        self._has_excess = False
        """True if the file may contain stale bytes after the saved entries."""

    @classmethod
    def open(
        cls, files: FileSystem, path: str, interval_bytes: int, *, store_size: int
    ) -> OffsetIndex:
        """Load the entries with positions below `store_size`.

        If the file is invalid, the index starts empty and `doubt` gives the reason.
        """
        index = cls(files, path, interval_bytes)
        if files.exists(path):
            index.doubt = index._load(store_size)
            index.save()
        return index

    def __len__(self) -> int:
        return len(self._entries)

    def entries(self) -> list[IndexEntry]:
        return [unpack_entry(entry) for entry in self._entries]

    def last(self) -> IndexEntry:
        """Return the newest entry, or START."""
        return unpack_entry(self._entries[-1]) if self._entries else START

    def find(self, relative_offset: int) -> IndexEntry:
        """Return the newest entry at or below `relative_offset`, or START."""
        number = bisect_right(self._entries, relative_offset << 32 | _LOW)
        return unpack_entry(self._entries[number - 1]) if number else START

    def around(self, relative_offset: int) -> tuple[int, int, int | None]:
        """Return the relative offset and position that `find` gives, and the next position.

        The next position is that of the following entry, or None if there is none.
        """
        entries = self._entries
        number = bisect_right(entries, relative_offset << 32 | _LOW)
        entry = entries[number - 1] if number else 0
        return entry >> 32, entry & _LOW, entries[number] & _LOW if number < len(entries) else None

    def after(self, entry: IndexEntry) -> IndexEntry | None:
        """Return the entry after `entry`, which may be START; None after the last."""
        number = bisect_right(self._entries, pack_entry(*entry))
        return unpack_entry(self._entries[number]) if number < len(self._entries) else None

    def find_position(self, position: int) -> IndexEntry:
        """Return the newest entry at or below `position`, or START."""
        number = bisect_right(self._entries, position, key=lambda each: each & _LOW)
        return unpack_entry(self._entries[number - 1]) if number else START

    def add(self, relative_offset: int, position: int) -> None:
        """Add an entry for a batch if it is at least one index interval past the last entry.

        Batches must be added in file order.
        """
        if position - (self._entries[-1] & _LOW if self._entries else 0) >= self._interval_bytes:
            self._entries.append(pack_entry(relative_offset, position))

    def replace(self, entries: Iterable[IndexEntry]) -> None:
        """Replace all entries, also in the file."""
        self._has_excess |= self._saved > 0
        self._entries, self._saved = array("Q"), 0
        for entry in entries:
            self.add(*entry)
        self.save()

    def save(self, *, syncs: bool = False) -> None:
        """Bring the file up to date, unless the disk is full: a short index only slows reads."""
        if not (self._has_excess or self._saved < len(self) or (syncs and self._saved)):
            return
        files, position = self._files, self._saved * _ENTRY_SIZE
        try:
            with closing(files.open(self.path, create=not files.exists(self.path))) as file:
                if self._has_excess:
                    file.truncate(position)
                self._has_excess = True  # until the write has succeeded
                if self._saved < len(self):
                    file.write_at(position, [self._entries[self._saved :].tobytes()])
                self._saved, self._has_excess = len(self), False
                if syncs:
                    file.sync()
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def seal(self) -> None:
        """Make the file durable; nothing will be added."""
        self.save(syncs=True)

    def close(self) -> None:
        self.save()

    def _load(self, store_size: int) -> str | None:
        """Read the entries below `store_size`; return why the file is invalid, if it is."""
        self._has_excess = True
        with closing(self._files.open(self.path)) as file:
            size = file.size()
            if size % _ENTRY_SIZE:
                return f"size of {size} bytes is not a multiple of the entry size"
            if size // _ENTRY_SIZE > 2 * POSITION_MAX // self._interval_bytes + _ROOM_BYTES_MIN:
                return f"size of {size} bytes exceeds the maximum for an offset index"
            found = array("Q", read_around_bad_blocks(file.read_at, 0, size))
        entries = found.tolist()
        if (doubt := why_invalid(entries)) is not None:
            return doubt
        count = count_entries(entries)
        self._saved = bisect_left(entries, store_size, 0, count, key=lambda each: each & _LOW)
        self._entries, self._has_excess = found[: self._saved], self._saved < len(found)
        return None


def count_entries(entries: list[int]) -> int:
    """Return the number of entries before the preallocated zeros."""
    return entries.index(0) if 0 in entries else len(entries)


def why_invalid(entries: list[int]) -> str | None:
    """Return why `entries` are not a valid offset index, or None if they are."""
    count = count_entries(entries)
    if any(entries[count:]):
        return "unexpected entry after the end of the index"
    # No Python loop: a segment may have half a million entries, and this runs at every open.
    halves = memoryview(array("Q", entries[:count])).cast("B").cast("I").tolist()
    positions, offsets = halves[::2], halves[1::2]
    if not all(_ascends(each) for each in (offsets, positions)):
        return "entries are out of order"
    return None


def _ascends(numbers: list[int]) -> bool:
    return all(map(lt, numbers, islice(numbers, 1, None)))


def read_entries(files: FileSystem, path: str) -> list[IndexEntry]:
    """Return the entries of an index file, without changing it. Raises ValueError, OSError."""
    with closing(files.open(path)) as file:
        size = file.size()
        if size % _ENTRY_SIZE or size > _FILE_BYTES_MAX:
            raise ValueError(f"invalid offset index size: {size} bytes")
        entries = memoryview(file.read_at(0, size)).cast("Q").tolist()
    doubt = why_invalid(entries)
    if doubt is not None:
        raise ValueError(doubt)
    return [unpack_entry(entry) for entry in entries[: count_entries(entries)]]


def pack_entry(relative_offset: int, position: int) -> int:
    return relative_offset << 32 | position


def unpack_entry(entry: int) -> IndexEntry:
    return IndexEntry(entry >> 32, entry & _LOW)
