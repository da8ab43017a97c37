"""Helpers for the tests of the write-ahead log."""

from __future__ import annotations

from cute_logger.storage.wal.wal import Entry, Wal


def flush(wal: Wal) -> None:
    taken = wal.begin_flush()
    assert taken is not None
    taken.run()
    wal.end_flush(taken)


def append(wal: Wal, count: int, *, term: int = 1, size: int = 10) -> None:
    """Append entries whose payloads contain their term and index."""
    for _ in range(count):
        index = wal.last_index + 1
        wal.append(index, term, f"{term}/{index}".encode().ljust(size, b"."))


def entries(wal: Wal) -> list[Entry]:
    """Return all entries, whether they are in memory or on disk."""
    found: list[Entry] = []
    while loaded := wal.load(wal.first_index + len(found), 10**9)():
        found += loaded
    return found


def indexes(wal: Wal) -> list[int]:
    return [entry.index for entry in entries(wal)]
