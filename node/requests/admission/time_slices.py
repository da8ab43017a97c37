"""Fair scheduling of requests in time slices (turns); between two, the node does its own work.

One event loop runs the whole node. It runs all ready callbacks before it polls for messages again,
and a thousand requests that arrive together are ready together: Raft's messages would wait for all
of them.

So a few are released at a time, and the others wait. A cheap request comes before an expensive one,
unless that has waited long; and a client that was idle comes before clients that are always busy. A
connection has one waiting request, however many it sends.

Costs are estimates, in microseconds of CPU time.
"""

from __future__ import annotations

import asyncio
import itertools
from heapq import heappop, heappush
from typing import Final

SLICE_US: Final = 1_000
_CREDIT_US: Final = 2_000
"""Credit with which a client that was idle comes before all others."""
REQUEST_US: Final = 100
_KIB_US: Final = 50
"""Cost of decoding or encoding a KiB of records: 60 if they are tiny, 2 if they are large."""
DEBT_US_MAX: Final = 20_000
"""Limit on the debt that an overlong turn leaves, and so of the wait that it causes."""
PAGE_US: Final = 500
"""Cost of reading a page of few records."""
_RECORD_US: Final = 3
"""Cost of decoding a record and putting it into a response."""


def bytes_us(size: int) -> int:
    """Return the cost of decoding or encoding `size` bytes of records."""
    return size * _KIB_US >> 10


def page_us(records: int) -> int:
    """Return the cost of answering with a page of that many records."""
    return PAGE_US + records * _RECORD_US


class Share:
    """One connection's use of the node's time."""

    __slots__ = ("until_us",)

    def __init__(self) -> None:
        self.until_us = 0.0
        """Virtual finish time of its requests, by `TimeSlices`' clock, given equal shares."""


class TimeSlices:
    def __init__(self) -> None:
        self._left_us = SLICE_US
        """Time left in this turn; negative if a request has borrowed from the following turns."""
        self._clock_us = 0.0
        """The virtual clock: the time that each always-busy client has had."""
        self._waiting: list[tuple[float, int, int, asyncio.Future[None]]] = []
        """A heap of waiting requests: virtual finish time, tie-breaker, cost, future."""
        self._numbers = itertools.count()
        self._is_running = False

    @property
    def is_over(self) -> bool:
        """Whether a request that arrived now would have to wait."""
        return self._left_us <= 0

    @property
    def is_overdrawn(self) -> bool:
        """Whether so much work was charged that even a client that has the turn must yield."""
        return self._left_us <= -DEBT_US_MAX

    async def take(self, share: Share, cost_us: int = REQUEST_US) -> None:
        """Wait for a turn."""
        until_us = share.until_us = max(share.until_us, self._clock_us - _CREDIT_US) + cost_us
        if self._left_us > 0:
            self._clock_us = max(self._clock_us, until_us - cost_us)
            self.spend(cost_us)
            return
        granted = asyncio.get_running_loop().create_future()
        heappush(self._waiting, (until_us, next(self._numbers), cost_us, granted))
        await granted

    def spend(self, cost_us: int) -> None:
        """Count a cost that was not known in advance."""
        self._left_us = max(self._left_us - cost_us, -DEBT_US_MAX)
        if not self._is_running:
            self._is_running = True
            asyncio.get_running_loop().call_soon(self._next)

    def _next(self) -> None:
        """Begin a new turn, now that the loop has run what else was due."""
        self._left_us = min(self._left_us + SLICE_US, SLICE_US)
        while self._waiting and self._left_us > 0:
            until_us, _, cost_us, granted = heappop(self._waiting)
            if not granted.done():
                # Clients with credit advance the clock too, or the others would starve.
                slowly_us = self._clock_us + cost_us / (2 * len(self._waiting) + 2)
                self._clock_us = max(slowly_us, until_us - cost_us)
                self._left_us = max(self._left_us - cost_us, -DEBT_US_MAX)
                granted.set_result(None)
        self._is_running = self._left_us < SLICE_US
        if self._is_running:
            asyncio.get_running_loop().call_soon(self._next)
