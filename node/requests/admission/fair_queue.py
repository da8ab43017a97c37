"""The order in which waiting writes are served. No I/O, and no clock: callers pass the time.

Flows share the service by cost. Within a flow the oldest request goes first, until its senders
begin to give up. The oldest would then be abandoned just as it is served, so the newest goes first,
for as long as the backlog is too long to be served in time. A request that has outlasted the
senders that gave up goes before all.

If each sender has a flow of its own, no flow has a choice. So while the next flow has only requests
that are about to be abandoned, the same rule chooses among those of all flows.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, insort
from collections.abc import Callable, Hashable
from heapq import heappop, heappush
from operator import attrgetter
from typing import Final, Protocol

IMPATIENT_S: Final = 30.0
"""Time for which a flow remembers that a sender gave up."""
MARGIN_S: Final = 0.5
"""Time by which a request must outlast those that were abandoned, to count as patient."""
IN_TIME: Final = 0.75
"""Part of a sender's timeout within which its turn must begin; the rest is for the work."""
_ARRIVAL: Final = attrgetter("arrived_at")


class Waiter(Protocol):
    cost: int
    arrived_at: float

    @property
    def flow(self) -> Hashable: ...


class _Backlog[T: Waiter]:
    """Waiting requests, oldest first, and what is known of their senders' timeouts."""

    def __init__(self) -> None:
        self.waiters: list[T] = []
        self._patience_s = 0.0
        """The longest wait after which a sender has recently given up."""
        self._impatient_until = -math.inf
        self._in_time_s = 0.0
        """The longest wait that would have served the latest sender that gave up."""
        self._served_at = 0.0
        self._interval_s = 0.0
        """Mean time between two served requests, over about as many as are waiting."""

    def add(self, waiter: T) -> None:
        if not self.waiters:
            self._served_at = waiter.arrived_at
        insort(self.waiters, waiter, key=_ARRIVAL)

    def record_departure(self, waited_s: float, now: float) -> None:
        self._in_time_s = IN_TIME * waited_s
        if now >= self._impatient_until or waited_s > self._patience_s - MARGIN_S / 2:
            self._patience_s, self._impatient_until = waited_s, now + IMPATIENT_S

    def record_service(self, now: float) -> None:
        self._interval_s += (now - self._served_at - self._interval_s) / len(self.waiters)
        self._served_at = now

    def is_too_late(self, waiter: T, now: float) -> bool:
        """Return whether a request's sender is likely to give up before it gets its response."""
        is_late = now - waiter.arrived_at > IN_TIME * self._patience_s
        return is_late and not self._is_patient(waiter, now)

    def choose(self, now: float) -> T:
        """Return the request to serve next."""
        waiters = self.waiters
        if self._is_patient(waiters[0], now):
            return waiters[0]
        if len(waiters) * self._interval_s > self._in_time_s:
            return waiters[-1]
        # Arrival order works again, except for the requests that are already too late.
        first = bisect_left(waiters, now - self._in_time_s, key=_ARRIVAL)
        return waiters[min(first, len(waiters) - 1)]

    def _is_patient(self, waiter: T, now: float) -> bool:
        return now >= self._impatient_until or now - waiter.arrived_at > self._patience_s + MARGIN_S


class FairQueue[T: Waiter]:
    """A weighted fair queue. The body budget and the limit on connections bound its length."""

    def __init__(self) -> None:
        self._backlogs: dict[Hashable, _Backlog[T]] = {}
        self._all: _Backlog[T] = _Backlog()
        self._heap: list[tuple[float, int, float, Hashable]] = []
        """Virtual finish time, tie-breaker, virtual start time and flow of each backlog."""
        self._clock = 0.0
        """The virtual time: the cost that a continuously waiting flow has been served."""
        self._numbers = itertools.count()

    def __bool__(self) -> bool:
        return bool(self._backlogs)

    def __contains__(self, flow: Hashable) -> bool:
        return flow in self._backlogs

    @property
    def next_flow(self) -> Hashable:
        """The flow whose turn it is."""
        return self._heap[0][-1]

    def add(self, waiter: T) -> None:
        if waiter.flow not in self._backlogs:
            self._backlogs[waiter.flow] = _Backlog()
            self._schedule(waiter, self._clock)
        self._backlogs[waiter.flow].add(waiter)
        self._all.add(waiter)

    def remove(self, waiter: T) -> None:
        if not self._take(waiter):
            self._heap = sorted(each for each in self._heap if each[-1] != waiter.flow)

    def pop(self, now: float, has_room: Callable[[Hashable], bool] = lambda _: True) -> T:
        """Remove and return the request to serve next.

        It is one of `next_flow`, or of another flow that `has_room`.
        """
        _, _, start, flow = self._heap[0]
        backlog, flows = self._backlogs[flow], len(self._backlogs)
        self._all.record_service(now)
        is_too_late = self._all.is_too_late(backlog.waiters[-1], now)
        if is_too_late and has_room((waiter := self._all.choose(now)).flow):
            self.remove(waiter)
        else:
            heappop(self._heap)
            backlog.record_service(now)
            if self._take(waiter := backlog.choose(now)):
                self._schedule(backlog.waiters[0], start + waiter.cost)
        # Flows that come and go advance the clock too, or they could starve the others.
        self._clock = max(start, self._clock + waiter.cost / (2 * flows))
        return waiter

    def record_departure(self, waiter: T, now: float) -> None:
        """Record that the sender of a request has given up."""
        if (backlog := self._backlogs.get(waiter.flow)) is not None:
            for each in (backlog, self._all):
                each.record_departure(now - waiter.arrived_at, now)

    def _take(self, waiter: T) -> bool:
        """Remove a request, but not its flow's place in the heap; return whether others remain."""
        waiters = self._backlogs[waiter.flow].waiters
        waiters.remove(waiter)
        self._all.waiters.remove(waiter)
        if not waiters:
            del self._backlogs[waiter.flow]
        return bool(waiters)

    def _schedule(self, waiter: T, start: float) -> None:
        heappush(self._heap, (start + waiter.cost, next(self._numbers), start, waiter.flow))
