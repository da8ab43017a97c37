"""The receive buffer of a Kafka connection."""

from __future__ import annotations

from collections import deque
from time import perf_counter
from typing import Final

from cute_logger.common.units import KiB

_KEPT_BYTES_MAX: Final = 64 * KiB
"""Consumed bytes that the buffer may keep."""


class ReceiveBuffer:
    """A buffer of received chunks, which are joined only when a read spans several."""

    def __init__(self) -> None:
        self._first = b""
        self._at = 0
        self._more: list[bytes] = []
        self.size = 0
        self.arrived_at = 0.0
        """The `perf_counter` at which the last byte that was taken had arrived."""
        self._added = 0
        self._arrivals: deque[tuple[int, float]] = deque()
        """For each untouched chunk, the value of `_added` before it, and its time of arrival."""

    def add(self, data: bytes) -> None:
        self._arrivals.append((self._added, perf_counter()))
        self._added += len(data)
        if self.size:
            self._more.append(data)
        else:
            self._first, self._at = data, 0
        self.size += len(data)

    def peek(self, size: int) -> bytes | None:
        """Return the next `size` bytes without consuming them; None if there are fewer."""
        if size > self.size:
            return None
        if len(self._first) - self._at < size:
            self._first = b"".join((self._first[self._at :], *self._more))
            self._at, self._more = 0, []
        return self._first[self._at : self._at + size]

    def take(self, size: int) -> bytes | None:
        """Consume and return the next `size` bytes; None if fewer are buffered."""
        taken = self.peek(size)
        if taken is None:
            return None
        self._at += size
        self.size -= size
        while self._arrivals and self._arrivals[0][0] < self._added - self.size:
            _, self.arrived_at = self._arrivals.popleft()
        if not self.size:
            self._first, self._at = b"", 0
        elif self._at > _KEPT_BYTES_MAX:  # the start of the next request must not keep this one
            self._first, self._at = self._first[self._at :], 0
        return taken
