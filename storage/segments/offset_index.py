"""The offset index of a segment: maps an offset to the file position at which to start scanning.

A file of little-endian u64 entries, ascending:

    high 32 bits   base offset of a batch, minus the segment's
    low 32 bits    the batch's position in the store

One entry per `interval_bytes` of store, none for the batch at position 0: so no entry is zero.
Builds up to 0.3.0 leave zeros after the last entry. An index without entries has no file.

An open index is in memory and holds no descriptor; `save` appends the new entries to the file.

The index is derived. It is never synced before its segment is sealed, and an entry is a hint that
the reader checks: the batch at its position must begin at its offset. An index found wrong at open
(`invalid_reason`) or in use is rebuilt from the store.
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

from ..errors import IndexWriteDeclined
from ..filesystem import FileSystem, read_around_bad_blocks

assert sys.byteorder == "little", "the index is read as native little-endian integers"

_ENTRY_SIZE = 8
_SPARE_ENTRIES = 4096
"""An allowance for preallocated zeros, in the check of a file's size."""
_LOW_BITS = 2**32 - 1
_FILE_BYTES_MAX = 64 * 1024 * 1024
"""The size limit of an index file; no real one is as large."""

RELATIVE_OFFSET_MAX = _LOW_BITS
POSITION_MAX = _LOW_BITS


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
        self.invalid_reason: str | None = None
        """The reason why the entries found at open were dropped, if they were."""
        self.was_declined = False
        """True once a save was declined, because the file belongs to another writer."""
        self._files = files
        self._interval_bytes = interval_bytes
        self._entries = array("Q")
        self._saved_count = 0
        """The number of entries already written to the file."""
        self._has_stale_tail = False
        """True if the file may contain stale bytes after the saved entries."""

    @classmethod
    def open(
        cls, files: FileSystem, path: str, interval_bytes: int, *, store_size: int
    ) -> OffsetIndex:
        """Load the entries with positions below `store_size`.

        If the file is invalid, the index starts empty and `invalid_reason` gives the reason.
        """
        index = cls(files, path, interval_bytes)
        if files.exists(path):
            index.invalid_reason = index._load(store_size)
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
        number = bisect_right(self._entries, relative_offset << 32 | _LOW_BITS)
        return unpack_entry(self._entries[number - 1]) if number else START

    def around(self, relative_offset: int) -> tuple[int, int, int | None]:
        """Return the newest entry at or below `relative_offset`, and where the next one points.

        The result is (relative offset, position, next position); the last is None at the end.
        """
        entries = self._entries
        number = bisect_right(entries, relative_offset << 32 | _LOW_BITS)
        entry = entries[number - 1] if number else 0
        next_position = entries[number] & _LOW_BITS if number < len(entries) else None
        return entry >> 32, entry & _LOW_BITS, next_position

    def after(self, entry: IndexEntry) -> IndexEntry | None:
        """Return the entry after `entry`, which may be START; None after the last."""
        number = bisect_right(self._entries, pack_entry(*entry))
        return unpack_entry(self._entries[number]) if number < len(self._entries) else None

    def find_position(self, position: int) -> IndexEntry:
        """Return the newest entry at or below `position`, or START."""
        number = bisect_right(self._entries, position, key=_position_of)
        return unpack_entry(self._entries[number - 1]) if number else START

    def add(self, relative_offset: int, position: int) -> None:
        """Add an entry for a batch if it is at least one index interval past the last entry.

        Batches must be added in file order.
        """
        last_position = self._entries[-1] & _LOW_BITS if self._entries else 0
        if position - last_position >= self._interval_bytes:
            self._entries.append(pack_entry(relative_offset, position))

    def replace(self, entries: Iterable[IndexEntry]) -> None:
        """Replace all entries, also in the file."""
        if self._saved_count > 0:
            self._has_stale_tail = True
        self._entries = array("Q")
        self._saved_count = 0
        for entry in entries:
            self.add(*entry)
        self.save()

    def save(self, *, syncs: bool = False) -> None:
        """Bring the file up to date, unless the disk is full: a short index only slows reads."""
        has_unsaved = self._saved_count < len(self)
        needs_sync = syncs and self._saved_count > 0
        if not (self._has_stale_tail or has_unsaved or needs_sync):
            return
        position = self._saved_count * _ENTRY_SIZE
        try:
            is_new = not self._files.exists(self.path)
            with closing(self._files.open(self.path, create=is_new)) as file:
                if self._has_stale_tail:
                    file.truncate(position)
                self._has_stale_tail = True  # until the write has succeeded
                if has_unsaved:
                    file.write_at(position, [self._entries[self._saved_count :].tobytes()])
                self._saved_count = len(self)
                self._has_stale_tail = False
                if syncs:
                    file.sync()
        except IndexWriteDeclined:
            self.was_declined = True
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def save_if_behind(self, lag_max: int) -> None:
        """Save, unless the file has entries and merely lacks `lag_max` or fewer of the newest."""
        lag = len(self._entries) - self._saved_count
        if self._has_stale_tail or lag > min(lag_max, self._saved_count):
            self.save()

    def seal(self) -> None:
        """Make the file durable; nothing will be added."""
        self.save(syncs=True)

    def close(self) -> None:
        self.save()

    def _load(self, store_size: int) -> str | None:
        """Read the entries below `store_size`; return why the file is invalid, if it is."""
        self._has_stale_tail = True
        with closing(self._files.open(self.path)) as file:
            size = file.size()
            if size % _ENTRY_SIZE:
                return f"size of {size} bytes is not a multiple of the entry size"
            entries_max = 2 * POSITION_MAX // self._interval_bytes + _SPARE_ENTRIES
            if size // _ENTRY_SIZE > entries_max:
                return f"size of {size} bytes exceeds the maximum for an offset index"
            stored = array("Q", read_around_bad_blocks(file.read_at, 0, size))
        entries = stored.tolist()
        invalid_reason = why_invalid(entries)
        if invalid_reason is not None:
            return invalid_reason
        count = count_entries(entries)
        self._saved_count = bisect_left(entries, store_size, 0, count, key=_position_of)
        self._entries = stored[: self._saved_count]
        self._has_stale_tail = self._saved_count < len(stored)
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
    positions = halves[::2]
    offsets = halves[1::2]
    if not (_ascends(offsets) and _ascends(positions)):
        return "entries are out of order"
    return None


def _ascends(numbers: list[int]) -> bool:
    return all(map(lt, numbers, islice(numbers, 1, None), strict=False))


def read_entries(files: FileSystem, path: str) -> list[IndexEntry]:
    """Return the entries of an index file, without changing it. Raises ValueError, OSError."""
    with closing(files.open(path)) as file:
        size = file.size()
        if size % _ENTRY_SIZE or size > _FILE_BYTES_MAX:
            raise ValueError(f"invalid offset index size: {size} bytes")
        entries = memoryview(file.read_at(0, size)).cast("Q").tolist()
    invalid_reason = why_invalid(entries)
    if invalid_reason is not None:
        raise ValueError(invalid_reason)
    return [unpack_entry(entry) for entry in entries[: count_entries(entries)]]


def _position_of(entry: int) -> int:
    return entry & _LOW_BITS


def pack_entry(relative_offset: int, position: int) -> int:
    return relative_offset << 32 | position


def unpack_entry(entry: int) -> IndexEntry:
    return IndexEntry(entry >> 32, entry & _LOW_BITS)
