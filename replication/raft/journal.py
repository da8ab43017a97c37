"""Raft's log: the write-ahead log, read without blocking.

Nothing here touches the disk: entries that are not in memory (*cold* ones) go into `wanted`, and
the engine loads them on a worker thread and hands them to `add_loaded`.
"""

from __future__ import annotations

from operator import attrgetter

from ...storage.wal.wal import Entry, Wal

LOADED_CHUNKS_MAX = 16
"""The most chunks of entries loaded from disk that are kept until replicated or applied."""


class RaftJournal:
    """Raft's view of the write-ahead log.

    Owns the cold entries that are requested or loaded. A truncation discards them and increments
    `generation`, so that a load that began earlier cannot supply stale entries.
    """

    # The gate reads these for each message, and `attrgetter` runs no Python code.
    position = property(attrgetter("wal.lsn"))
    """The log sequence number of the last WAL write, durable or not."""
    durable_position = property(attrgetter("wal.durable_lsn"))

    def __init__(self, wal: Wal) -> None:
        self.wal = wal
        self.term_at = wal.term_at
        self.bytes_between = wal.bytes_between
        self.wanted: set[int] = set()
        """The first Raft index of each range of entries that has to be loaded from disk."""
        self.generation = 0
        """The number of truncations so far, used to discard loads that began before one."""
        self._loaded: dict[int, list[Entry]] = {}

    @property
    def last_index(self) -> int:
        return self.wal.last_index

    @property
    def last_term(self) -> int:
        return self.wal.last_term

    @property
    def base_index(self) -> int:
        """Raft index just before the first entry kept."""
        return self.wal.first_index - 1

    def read(self, start: int, bytes_max: int, end: int | None = None) -> list[Entry] | None:
        """Return one or more entries of `[start, end)`; None while they are being loaded."""
        entries = self.wal.read(start, bytes_max, end)
        if entries is not None:
            return entries
        loaded = self._loaded.pop(start, None)
        if loaded is None:
            self.wanted.add(start)
            return None
        if end is not None and loaded[-1].index >= end:
            keep = end - start
            self._loaded[end] = loaded[keep:]
            loaded = loaded[:keep]
        return loaded

    def add_loaded(self, start: int, entries: list[Entry], generation: int) -> None:
        """Keep the entries that `wal.load(start)` read, unless the log was truncated meanwhile."""
        if generation != self.generation or not entries:
            return
        while len(self._loaded) >= LOADED_CHUNKS_MAX:
            del self._loaded[next(iter(self._loaded))]
        self._loaded[start] = entries

    def extend(self, entries: list[Entry]) -> None:
        for payload, index, term in entries:
            self.wal.append(index, term, payload)

    def truncate(self, from_index: int) -> None:
        """Drop the entries at `from_index` and above."""
        self.generation += 1
        self._loaded.clear()
        self.wal.truncate(from_index)
