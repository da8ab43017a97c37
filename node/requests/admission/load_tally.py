"""The streams that overload a node, and that hold its connections."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from ....common.health.load import NEAR, heaviest
from ....common.health.model import Overload, SlotUsage
from ....common.partitions import topic_of

DELAYED_S: Final = 1.0
"""Time in a queue from which a request counts as delayed."""
WINDOW_S: Final = 30
LASTING_S: Final = 15
"""Seconds of the window in which requests must have waited or been refused; fewer are a burst."""
STREAMS_MAX: Final = 100
"""Number of streams that are counted in each second."""


@dataclass(slots=True)
class _Second:
    """The requests that were refused, dropped or served late within one second."""

    at: int
    longest_wait_s: float = 0.0
    outcomes: Counter[str] = field(default_factory=Counter)
    sizes: Counter[str | None] = field(default_factory=Counter)


class LoadTally:
    """Counts by stream; the stream None stands for requests that have no single or known one."""

    def __init__(self, now: Callable[[], float] | None = None) -> None:
        self.connections: dict[object, str | None] = {}
        """The stream of each open connection's latest request."""
        self.totals = Counter(refused=0, dropped=0, delayed=0)
        """Numbers of requests by outcome, since the start."""
        self._now = now or time.monotonic
        self._seconds: deque[_Second] = deque(maxlen=WINDOW_S)

    def count_refusal(self, stream: str | None, size: int) -> None:
        """Count a request that a full queue or budget refused; not one above a token's quota."""
        self._count("refused", stream, size, 0.0)

    def count_drop(self, stream: str | None, size: int, waited_s: float) -> None:
        """Count a queued request whose sender has given up."""
        self._count("dropped", stream, size, waited_s)

    def count_wait(self, stream: str | None, size: int, waited_s: float) -> None:
        """Count a queued request that has got its turn, if it waited long."""
        if waited_s >= DELAYED_S:
            self._count("delayed", stream, size, waited_s)

    def _count(self, outcome: str, stream: str | None, size: int, waited_s: float) -> None:
        at = int(self._now())
        if not self._seconds or self._seconds[-1].at != at:
            self._seconds.append(_Second(at))
        second = self._seconds[-1]
        second.longest_wait_s = max(second.longest_wait_s, waited_s)
        second.outcomes[outcome] += 1
        self.totals[outcome] += 1
        if stream in second.sizes or len(second.sizes) < STREAMS_MAX:
            second.sizes[stream] += max(1, size)

    def overload(self) -> Overload | None:
        """Return the counts of the last `WINDOW_S`, or None unless the overload has lasted."""
        start = int(self._now()) - WINDOW_S + 1
        recent = [second for second in self._seconds if second.at >= start]
        affected: set[int] = set()
        for second in recent:
            waited_since = max(start, second.at - int(second.longest_wait_s))
            affected.update(range(waited_since, second.at + 1))
        if len(affected) < LASTING_S:
            return None
        outcomes: Counter[str] = Counter()
        sizes: Counter[str | None] = Counter()
        for second in recent:
            outcomes.update(second.outcomes)
            sizes.update(second.sizes)
        streams = _heaviest(sizes)
        return Overload(outcomes["refused"], outcomes["dropped"], outcomes["delayed"], streams)


def slot_usage(used: int, limit: int, streams: Iterable[str | None]) -> SlotUsage | None:
    """Return the use of a limit if it is nearly reached; `streams` has one item for each slot."""
    if used < NEAR * limit:
        return None
    return SlotUsage(used, limit, _heaviest(Counter(streams)))


def _heaviest(amounts: Counter[str | None]) -> dict[str, int]:
    """Return the streams with the largest amounts, each together with its partitions."""
    totals: Counter[str] = Counter()
    for name, amount in amounts.items():
        totals[topic_of(name or "")] += amount
    return heaviest(totals)
