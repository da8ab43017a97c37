"""A rate limit for log lines whose number depends on clients."""

from __future__ import annotations

import math
from collections.abc import Hashable

from cute_logger.replication.runtime import clock


class LineLimit:
    """A limit of `lines_max` lines in each period, and of one line about each subject.

    Unlike `rate_limited`, it lets no busy subject hide another, and decides before a line is built.
    """

    def __init__(self, lines_max: int, period_s: float) -> None:
        self._lines_max = lines_max
        self._period_s = period_s
        self._period_end = -math.inf
        self._lines = 0
        self._subjects: set[Hashable] = set()
        self._suppressed = 0

    def admit(self, subject: Hashable | None = None) -> bool:
        """Return whether a line may be logged now, and count it."""
        now = clock.now()
        if now >= self._period_end:
            self._period_end = now + self._period_s
            self._lines = 0
            self._subjects.clear()
        if self._lines >= self._lines_max or subject in self._subjects:
            self._suppressed += 1
            return False
        self._lines += 1
        if subject is not None:
            self._subjects.add(subject)
        return True

    def take_suppressed(self) -> dict[str, object]:
        """Return the field `untold`, if lines were suppressed since the last call."""
        count = self._suppressed
        self._suppressed = 0
        return {"untold": count} if count else {}
