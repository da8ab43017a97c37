"""The order in which waiting writes are served. No I/O, and no clock: callers pass the time.

Flows share the service by cost. Within a flow the oldest request goes first, until its senders
begin to give up. From then on the oldest would be abandoned just as it is served, so the newest
goes first, except for requests that have outlasted the senders that gave up.
"""

from __future__ import annotations

import itertools
import math
from bisect import insort
from collections.abc import Hashable
from heapq import heappop, heappush
from operator import attrgetter
from typing import Final, Generic, Protocol, TypeVar

IMPATIENT_S: Final = 30.0
"""Time for which a flow remembers that a sender gave up."""
MARGIN_S: Final = 0.5
"""Time by which a request must outlast those that were abandoned, to count as patient."""


class Waiter(Protocol):
    cost: int
    arrived_at: float

    @property
    def flow(self) -> Hashable: ...


T = TypeVar("T", bound=Waiter)


class _Backlog(Generic[T]):
    """The waiting requests of one flow, oldest first."""

    def __init__(self) -> None:
        self.waiters: list[T] = []
        self.patience_s = 0.0
        """The longest wait after which a sender has recently given up."""
        self.impatient_until = -math.inf

    def pop(self, now: float) -> T:
        is_patient = now - self.waiters[0].arrived_at > self.patience_s + MARGIN_S
        return self.waiters.pop(0 if is_patient or now >= self.impatient_until else -1)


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
            self._backlogs[waiter.flow] = _Backlog()
            self._schedule(waiter, self._clock)
        insort(self._backlogs[waiter.flow].waiters, waiter, key=attrgetter("arrived_at"))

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
        if now >= backlog.impatient_until or waited_s > backlog.patience_s - MARGIN_S / 2:
            backlog.patience_s, backlog.impatient_until = waited_s, now + IMPATIENT_S

    def _schedule(self, waiter: T, start: float) -> None:
        heappush(self._heap, (start + waiter.cost, next(self._numbers), start, waiter.flow))
