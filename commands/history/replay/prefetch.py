"""Requests to a location ahead of the reader, within one budget for all partitions of a client."""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress

from ...backup.location import IN_FLIGHT_MAX, READ_AHEAD_BYTES

COMMITS_MAX = 32
"""Number of commits by which one partition's files are fetched ahead."""
_REQUEST_BYTES = 4096
"""Memory that a request is taken to need beyond its file."""


class Prefetcher:
    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(IN_FLIGHT_MAX, "cute-replay")
        self._lock = threading.Lock()
        self._held_bytes = 0
        self._released = deque[int]()
        """Sizes of reads that still count in `_held_bytes`, though their futures are gone.

        A finalizer must not take the lock: it can run on a new thread of the pool, for whose start
        `submit` waits while it holds the lock.
        """
        self._readers = weakref.WeakSet[object]()

    def share(self, reader: object) -> int:
        """Return a partition's part of the budget, in bytes."""
        with self._lock:
            self._readers.add(reader)
            return READ_AHEAD_BYTES // len(self._readers)

    def window(self, reader: object, commit_bytes: int) -> int:
        """Return the number of commits of this size that fit into a partition's share."""
        return max(1, min(COMMITS_MAX, self.share(reader) // (commit_bytes + 3 * _REQUEST_BYTES)))

    def submit[T](self, read: Callable[[], T], size: int = 0) -> Future[T] | None:
        """Start a read, unless the budget is used up. It counts while its future is referenced."""
        size += _REQUEST_BYTES
        with self._lock, suppress(RuntimeError):  # it is closed, or no thread can be started
            while self._released:
                self._held_bytes -= self._released.popleft()
            if self._held_bytes + size <= READ_AHEAD_BYTES:
                future = self._pool.submit(read)
                self._held_bytes += size
                weakref.finalize(future, self._released.append, size)
                return future
        return None

    def close(self) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)


def has_succeeded[T](future: Future[T]) -> bool:
    """Wait for a read. The reader repeats one that has failed, since the fault may have passed."""
    with suppress(CancelledError):
        return future.exception() is None
    return False
