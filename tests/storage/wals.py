"""Helpers for the tests of the write-ahead log."""

from __future__ import annotations

from cute_logger.storage.wal.wal import Wal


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
