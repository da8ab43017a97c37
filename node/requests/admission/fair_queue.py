"""The order in which waiting writes are served. No I/O, and no clock: callers pass the time.

Flows share the service by cost. Within a flow the oldest request goes first, until its senders
begin to give up. The oldest would then be abandoned just as it is served, so the newest goes first,
for as long as the backlog is too long to be served in time. A request that has outlasted the
senders that gave up goes before all.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, insort
from collections.abc import Hashable
from heapq import heappop, heappush
from operator import attrgetter
from typing import Final, Generic, Protocol, TypeVar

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


T = TypeVar("T", bound=Waiter)


class _Backlog(Generic[T]):
    """The waiting requests of one flow, oldest first."""

    def __init__(self, now: float) -> None:
        self.waiters: list[T] = []
        self.patience_s = 0.0
        """The longest wait after which a sender has recently given up."""
        self.impatient_until = -math.inf
        self.in_time_s = 0.0
        """The longest wait that would have served the latest sender that gave up."""
        self._served_at = now
        self._interval_s = 0.0
        """Mean time between two served requests, over about as many as are waiting."""

    def pop(self, now: float) -> T:
        waiters = self.waiters
        self._interval_s += (now - self._served_at - self._interval_s) / len(waiters)
        self._served_at = now
        is_patient = now - waiters[0].arrived_at > self.patience_s + MARGIN_S
        if is_patient or now >= self.impatient_until:
            return waiters.pop(0)
        if len(waiters) * self._interval_s > self.in_time_s:
            return waiters.pop()
        # Arrival order works again, except for the requests that are already too late.
        first = bisect_left(waiters, now - self.in_time_s, key=_ARRIVAL)
        return waiters.pop(min(first, len(waiters) - 1))


class FairQueue(Generic[T]):
    """A weighted fair queue. The body budget and the limit on connections bound its length."""

    def __init__(self) -> None:
        self._backlogs: dict[Hashable, _Backlog[T]] = {}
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
        """The flow that `pop` would serve."""
        return self._heap[0][-1]

    def add(self, waiter: T) -> None:
        if waiter.flow not in self._backlogs:
            self._backlogs[waiter.flow] = _Backlog(waiter.arrived_at)
            self._schedule(waiter, self._clock)
        insort(self._backlogs[waiter.flow].waiters, waiter, key=_ARRIVAL)

    def remove(self, waiter: T) -> None:
        waiters = self._backlogs[waiter.flow].waiters
        waiters.remove(waiter)
        if not waiters:
            del self._backlogs[waiter.flow]
            self._heap = sorted(each for each in self._heap if each[-1] != waiter.flow)

    def pop(self, now: float) -> T:
        """Remove and return the request to serve next."""
        _, _, start, flow = heappop(self._heap)
        backlog = self._backlogs[flow]
        waiter = backlog.pop(now)
        # Flows that come and go advance the clock too, or they could starve the others.
        self._clock = max(start, self._clock + waiter.cost / (2 * len(self._backlogs)))
        if backlog.waiters:
            self._schedule(backlog.waiters[0], start + waiter.cost)
        else:
            del self._backlogs[flow]
        return waiter

    def record_departure(self, waiter: T, now: float) -> None:
        """Record that the sender of a request has given up."""
        backlog, waited_s = self._backlogs.get(waiter.flow), now - waiter.arrived_at
        if backlog is None:
            return
        backlog.in_time_s = IN_TIME * waited_s
        if now >= backlog.impatient_until or waited_s > backlog.patience_s - MARGIN_S / 2:
            backlog.patience_s, backlog.impatient_until = waited_s, now + IMPATIENT_S

    def _schedule(self, waiter: T, start: float) -> None:
        heappush(self._heap, (start + waiter.cost, next(self._numbers), start, waiter.flow))
