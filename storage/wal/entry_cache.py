"""A cache of the newest WAL entries by Raft index, with cumulative sizes for range queries."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from .frame import Entry, frame_size


class EntryCache:
    """A cache of entries `first` to `end - 1`.

    Sizes include framing, so empty entries count too.
    """

    def __init__(self, first: int) -> None:
        self.first = first
        """The Raft index of the oldest cached entry, or of the next entry if the cache is empty."""
        self._entries: list[Entry] = []
        self._ends = array("Q")
        self._start = 0
        self._end = 0

    @property
    def end(self) -> int:
        return self.first + len(self._entries)

    @property
    def size_bytes(self) -> int:
        return self._end - self._start

    def append(self, entry: Entry) -> int:
        """Add the entry with index `end`; return its size."""
        size = frame_size(len(entry.payload))
        self._end += size
        self._entries.append(entry)
        self._ends.append(self._end)
        return size

    def extend(self, entries: Iterable[Entry]) -> None:
        """Add many entries, the first one with index `end`."""
        for entry in entries:
            self.append(entry)

    def truncate(self, from_index: int) -> None:
        """Drop the entries from `from_index` on; an emptied cache restarts at `from_index`."""
        keep = from_index - self.first
        if keep <= 0:
            self.reset(from_index)
        else:
            del self._entries[keep:], self._ends[keep:]
            self._end = self._ends[-1]

    def reset(self, first: int) -> None:
        self.first = first
        self._entries.clear()
        self._ends = array("Q")
        self._start = self._end = 0

    def evict(self, bytes_max: int, below: int) -> None:
        """Evict the oldest entries down to `bytes_max` bytes, but only those before `below`."""
        surplus = self.size_bytes - bytes_max
        if surplus <= 0:
            return
        count = bisect_left(self._ends, self._start + surplus) + 1
        count = min(count, below - self.first, len(self._entries))
        if count > 0:
            self._start = self._ends[count - 1]
            del self._entries[:count], self._ends[:count]
            self.first += count

    def read(self, start: int, bytes_max: int, end: int) -> list[Entry]:
        """Return entries of `[start, end)`, up to `bytes_max` bytes but at least one entry."""
        low = start - self.first
        stop = bisect_right(self._ends, self._end_of(low - 1) + bytes_max, low)
        return self._entries[low : min(max(stop, low + 1), end - self.first)]

    def bytes_between(self, low: int, high: int) -> int:
        """Return the size in bytes of the entries in (low, high]; `low` may be `first - 1`."""
        return self._end_of(high - self.first) - self._end_of(low - self.first)

    def _end_of(self, nth: int) -> int:
        return self._ends[nth] if nth >= 0 else self._start
