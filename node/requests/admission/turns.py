"""Requests take turns, and between two turns the node does its own work.

One event loop runs all of a node. It does whatever is due before it looks for messages again, and a
thousand requests that come together are due together: Raft's messages would wait for all of them.
So a few are let go at a time, and the others wait. What takes little comes before what takes much,
as long as that has not waited for long; and who has asked for nothing lately comes before those who
always want something. A connection has one request that waits, however many it sends.

What a request takes is estimated, in microseconds of a processor.
"""

from __future__ import annotations

import asyncio
import itertools
from heapq import heappop, heappush
from typing import Final

TURN_US: Final = 1_000
_CREDIT_US: Final = 2_000
"""Who has asked for nothing lately may have so much before all others."""
REQUEST_US: Final = 100
_KIB_US: Final = 50
"""To decode or encode a KiB of records: 60 if they are tiny, 2 if they are large."""
DEBT_US_MAX: Final = 20_000
"""Of a turn that took longer: nobody waits for more than that."""
PAGE_US: Final = 500
"""To read a page of few records."""
_RECORD_US: Final = 3
"""To decode a record, and make a field of an answer of it."""


def bytes_us(size: int) -> int:
    """What it takes to decode or encode so many bytes of records."""
    return size * _KIB_US >> 10


def page_us(records: int) -> int:
    """What it takes to answer with a page of so many records."""
    return PAGE_US + records * _RECORD_US


class Share:
    """What one connection has had of the node's time."""

    __slots__ = ("until_us",)

    def __init__(self) -> None:
        self.until_us = 0.0
        """On the clock of `Turns`: when it has had what it asked for, if all have equal shares."""


class Turns:
    def __init__(self) -> None:
        self._left_us = TURN_US
        """Of this turn; a request that takes longer takes it from the turns that follow."""
        self._clock_us = 0.0
        """What each of those has had who always want something."""
        self._waiting: list[tuple[float, int, int, asyncio.Future[None]]] = []
        """A heap: when it is over on that clock, a number, what it takes, and who awaits it."""
        self._numbers = itertools.count()
        self._is_running = False

    @property
    def is_over(self) -> bool:
        """Whether whoever asks now has to wait."""
        return self._left_us <= 0

    async def take(self, share: Share, cost_us: int = REQUEST_US) -> None:
        """Wait for a turn."""
        until_us = share.until_us = max(share.until_us, self._clock_us - _CREDIT_US) + cost_us
        if self._left_us > 0:
            self._clock_us = max(self._clock_us, until_us - cost_us)
            self.spend(cost_us)
            return
        turn = asyncio.get_running_loop().create_future()
        heappush(self._waiting, (until_us, next(self._numbers), cost_us, turn))
        await turn

    def spend(self, cost_us: int) -> None:
        """Count what a request takes that nobody knew before."""
        self._left_us = max(self._left_us - cost_us, -DEBT_US_MAX)
        if not self._is_running:
            self._is_running = True
            asyncio.get_running_loop().call_soon(self._next)

    def _next(self) -> None:
        """The loop has done what else was due, and begins anew."""
        self._left_us = min(self._left_us + TURN_US, TURN_US)
        while self._waiting and self._left_us > 0:
            until_us, _, cost_us, turn = heappop(self._waiting)
            if not turn.done():
                # Those with credit move the clock on, too, or others would wait for ever.
                slowly_us = self._clock_us + cost_us / (2 * len(self._waiting) + 2)
                self._clock_us = max(slowly_us, until_us - cost_us)
                self._left_us = max(self._left_us - cost_us, -DEBT_US_MAX)
                turn.set_result(None)
        self._is_running = self._left_us < TURN_US
        if self._is_running:
            asyncio.get_running_loop().call_soon(self._next)
