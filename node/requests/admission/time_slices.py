"""Fair scheduling of requests in time slices, so that they cannot starve Raft's messages.

One event loop runs the whole node. It runs all ready callbacks before it polls for messages again,
and a thousand requests that arrive together are ready together: Raft's messages would wait for all
of them.

So a few are released at a time, and the others wait. A cheap request comes before an expensive one,
unless that has waited long; and a client that was idle comes before clients that are always busy. A
connection has one waiting request, however many it sends. However many connections a stream has,
together they get at most `STREAM_SHARES` shares.

Costs are estimates, in microseconds of CPU time.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from heapq import heappop, heappush
from typing import Final

SLICE_US: Final = 1_000
STREAM_SHARES: Final = 32
RETRY_SHARES: Final = 2
_CREDIT_US: Final = 2_000
"""Head start in virtual time that lets a previously idle client run before busy ones."""
REQUEST_US: Final = 100
ADMIT_US: Final = 50
"""Estimated CPU time in µs to route and admit an HTTP request or a Produce of up to 1 KiB."""
APPEND_US: Final = 25
"""Estimated CPU time in µs to admit a tiny packed append, as a frame or from the relay."""
_KIB_US: Final = 50
"""CPU time in µs to decode or encode a KiB of records: from 2 (large ones) to 60 (tiny ones)."""
DEBT_US_MAX: Final = 20_000
"""Maximum overrun that one time slice carries over, which bounds the delay of later requests."""
PAGE_US: Final = 500
"""Estimated CPU time in µs to read a page of a few records."""
_RECORD_US: Final = 3
"""Estimated CPU time in µs to decode one record and add it to a response."""


def bytes_cost_us(size: int) -> int:
    """Estimate the CPU time in µs to decode or encode `size` bytes of records."""
    return size * _KIB_US >> 10


def packed_cost_us(size: int) -> int:
    """Estimate the CPU time in µs to validate and submit, or to send, `size` bytes of batches."""
    return size >> 9


def page_cost_us(records: int) -> int:
    """Estimate the CPU time in µs to respond with a page of `records` records."""
    return PAGE_US + records * _RECORD_US


class CpuShare:
    """One connection's CPU usage, as tracked by the fair scheduler `TimeSlices`."""

    __slots__ = ("stream", "until_us")

    def __init__(self, stream: str | None = None) -> None:
        self.stream = stream
        """The connection's latest stream, or "" before the first; None if it is no connection's."""
        self.until_us = 0.0
        """Virtual finish time of the connection's requests; the smallest is scheduled first."""


class TimeSlices:
    def __init__(self) -> None:
        self._left_us = SLICE_US
        """Time left in the current slice; a negative value is deducted from the next slices."""
        self._clock_us = 0.0
        """The virtual clock: the CPU time that a continuously busy client would have received."""
        self._waiting: list[tuple[float, int, int, str | None, asyncio.Future[None]]] = []
        """A heap of waiting requests: virtual finish time, tie-breaker, cost, stream, future."""
        self._waiting_by_stream = defaultdict[str | None, int](int)
        self._numbers = itertools.count()
        self._is_running = False
        self.retry_shares = itertools.cycle([CpuShare() for _ in range(RETRY_SHARES)])
        """The shares of all requests that follow a 429. With a share each, their refusals would
        leave no time for the admitted requests.
        """

    @property
    def is_over(self) -> bool:
        """Whether a request that arrived now would have to wait."""
        return self._left_us <= 0

    @property
    def is_overdrawn(self) -> bool:
        """Whether the overrun has reached DEBT_US_MAX, so even the running client must yield."""
        return self._left_us <= -DEBT_US_MAX

    async def take(self, share: CpuShare, cost_us: int = REQUEST_US) -> None:
        """Wait until a time slice has room, then charge `cost_us` to the slice and to `share`."""
        granted = asyncio.get_running_loop().create_future()
        self.grant(share, cost_us, granted)
        await granted

    def grant(self, share: CpuShare, cost_us: int, granted: asyncio.Future[None]) -> None:
        """Like `take`, but resolve `granted` instead of waiting; at once if there is room."""
        until_us = share.until_us = max(share.until_us, self._clock_us - _CREDIT_US) + cost_us
        if self._left_us <= 0:
            stream = share.stream
            heappush(self._waiting, (until_us, next(self._numbers), cost_us, stream, granted))
            count = self._waiting_by_stream[stream] = self._waiting_by_stream[stream] + 1
            if count > STREAM_SHARES and stream is not None:
                # The next request pays, so that an idle client of this stream still goes first.
                share.until_us += cost_us * (count / STREAM_SHARES - 1)
        elif not granted.done():
            self._clock_us = max(self._clock_us, until_us - cost_us)
            self.spend(cost_us)
            granted.set_result(None)

    def spend(self, cost_us: int) -> None:
        """Charge `cost_us` to the current time slice without waiting."""
        self._left_us = max(self._left_us - cost_us, -DEBT_US_MAX)
        # Starting a slice takes an iteration of the event loop, too much for each lone request.
        if not self._is_running and self._left_us <= SLICE_US // 2:
            self._is_running = True
            asyncio.get_running_loop().call_soon(self._start_next_slice)

    def _start_next_slice(self) -> None:
        """Start a new time slice, and wake the waiting requests that fit into it."""
        self._left_us = min(self._left_us + SLICE_US, SLICE_US)
        while self._waiting and self._left_us > 0:
            until_us, _, cost_us, stream, granted = heappop(self._waiting)
            self._waiting_by_stream[stream] -= 1
            if not self._waiting_by_stream[stream]:
                del self._waiting_by_stream[stream]
            if not granted.done():
                # Clients with credit advance the clock too, or the others would starve.
                slowly_us = self._clock_us + cost_us / (2 * len(self._waiting) + 2)
                self._clock_us = max(slowly_us, until_us - cost_us)
                self._left_us = max(self._left_us - cost_us, -DEBT_US_MAX)
                granted.set_result(None)
        self._is_running = self._left_us < SLICE_US
        if self._is_running:
            asyncio.get_running_loop().call_soon(self._start_next_slice)
