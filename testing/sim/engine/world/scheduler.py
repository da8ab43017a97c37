"""The virtual clock with its queue of steps, and the trace of all that happened."""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush

import xxhash

Step = Callable[[], None]

LINES_KEPT = 3_000
STAMP = struct.Struct("<d")


class Scheduler:
    """A queue that runs steps in order of virtual time; at equal times in order of scheduling."""

    def __init__(self) -> None:
        self.now = 0.0
        """Virtual seconds since the simulation began."""
        self.steps = 0
        self.is_over = False
        """True once the run has ended, as after a violation."""
        self._queue: list[tuple[float, int, Step]] = []
        self._number = 0

    def at(self, when: float, step: Step) -> None:
        self._number += 1
        heappush(self._queue, (when if when > self.now else self.now, self._number, step))

    def after(self, delay_s: float, step: Step) -> None:
        self._number += 1
        heappush(self._queue, (self.now + delay_s, self._number, step))

    def skip_to(self, when: float) -> bool:
        """Advance to `when` within the running step; return False if another step is due first."""
        if self._queue and self._queue[0][0] <= when:
            return False
        self.now = when
        return True

    def clear(self) -> None:
        """Drop all scheduled steps."""
        self._queue.clear()

    def run_until(self, end: float) -> None:
        """Run the steps that are due up to `end`, unless the run ends earlier."""
        queue = self._queue
        while queue and queue[0][0] <= end:
            if self.is_over:
                return
            self.now, _, step = heappop(queue)
            self.steps += 1
            step()
        self.now = max(self.now, end)


class Trace:
    """A hash of all events of a simulation, and the most recent events as text.

    Most events are messages, and most lines are never read. So a message is hashed by its digest,
    and its text is formatted only on demand.
    """

    def __init__(self, scheduler: Scheduler, lines_max: int | None = LINES_KEPT) -> None:
        self._lines: deque[tuple[float, str, Callable[[], str] | None]] = deque(maxlen=lines_max)
        self._scheduler = scheduler
        self._hash = xxhash.xxh3_128()

    def add(self, text: str) -> None:
        now = self._scheduler.now
        self._hash.update(STAMP.pack(now) + text.encode())
        self._lines.append((now, text, None))

    def add_digest(self, text: str, digest: bytes, more: Callable[[], str]) -> None:
        """Add an event that is hashed by `digest`; `more` formats its text on demand."""
        now = self._scheduler.now
        self._hash.update(STAMP.pack(now) + text.encode() + digest)
        self._lines.append((now, text, more))

    def lines(self) -> list[str]:
        return [
            f"{at:11.6f} {text}" if more is None else f"{at:11.6f} {text} {more()}"
            for at, text, more in self._lines
        ]

    def hexdigest(self) -> str:
        return self._hash.hexdigest()
