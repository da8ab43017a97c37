"""The growth of an input, which shows how long its lines have waited for a continuation."""

from __future__ import annotations

import time


class Growth:
    """The size of an input at an earlier time."""

    def __init__(self) -> None:
        self._size = 0
        self._sampled_at = float("-inf")

    def sample(self, size: int, interval_s: float) -> int:
        """Note the input's size, and return the previous one; 0 until `interval_s` has passed."""
        now = time.monotonic()
        if now < self._sampled_at + interval_s:
            return 0
        previous = self._size
        self._size = size
        self._sampled_at = now
        return previous if previous <= size else 0  # a truncated file has new lines
