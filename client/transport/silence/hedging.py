"""Hedged reads: copies of a read that gets no response from a load balancer.

Probes of a balancer reach any of its nodes, so they cannot show whether a read is at a frozen one.
A silent read is therefore sent again, and the first response wins. The original stays in flight,
since it may be a long scan. A budget keeps the copies from adding much to an overload.
Copies end if their responses arrive beside the original's, with which they share a slow link.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic

import msgspec

from ..links.http import HttpResponse
from ..links.lifetime import BackgroundLoop

HEDGE_S = 1.0
"""Silence after which a read is first copied. Further pauses double."""
SCAN_EXTRA_S = 0.6
"""Further silence before a scan is copied, since a node ends a full page only after a second."""
PROMPT_S = 0.3
"""Response time of a copy which shows that the read is cheap, and that its first node is silent."""
CHECK_S = 0.1
"""Shortest time between two checks for overdue reads."""
READS_PER_COPY = 10
"""Number of reads that earn one copy. The budget counts in reads."""
FIRST_COPIES = 4
"""Copies that a client has at first, and at least once no read was overdue for `QUIET_S`."""
QUIET_S = 10.0
EARNED_COPIES_MAX = 10
"""Most copies that reads alone can save up."""
COPIES_MAX = 50
"""Most copies that can be saved up, including those that prompt copies have earned."""


class HedgeBudget:
    """The number of copies that a client may send, and their pace. No I/O."""

    def __init__(self) -> None:
        self._balance = FIRST_COPIES * READS_PER_COPY
        self._needed_at = float("-inf")
        self.has_silent_node = False
        """True if the latest hedged read ended with a prompt copy."""

    def record_read(self) -> None:
        """Earn a part of a copy. A calling thread may do so too."""
        if self._balance < EARNED_COPIES_MAX * READS_PER_COPY:
            self._balance += 1

    def take(self, now: float) -> bool:
        """Pay for a copy; return False if the budget is used up."""
        if now - self._needed_at >= QUIET_S:
            self._forget_silent_node()
            self._balance = max(self._balance, FIRST_COPIES * READS_PER_COPY)
        self._needed_at = now
        if self._balance < READS_PER_COPY:
            return False
        self._balance -= READS_PER_COPY
        return True

    def _forget_silent_node(self) -> None:
        """Drop what prompt copies have earned, so that a later overload does not get it."""
        self.has_silent_node = False
        self._balance = min(self._balance, EARNED_COPIES_MAX * READS_PER_COPY)

    def refund(self, copies: int) -> None:
        self._balance = min(self._balance + copies * READS_PER_COPY, COPIES_MAX * READS_PER_COPY)

    def record_outcome(self, copies: int, winner_s: float | None) -> None:
        """Note the end of a hedged read; `winner_s` is the duration of the copy that won, if any.

        A prompt copy earns more than its read has cost, because other reads wait at the same node.
        """
        self.has_silent_node = winner_s is not None and winner_s < PROMPT_S
        if self.has_silent_node:
            self.refund(copies + 2)
        elif winner_s is not None:
            self.refund(1)

    def pause_s(self, copies: int) -> float:
        """Return the time from a read's latest copy to its next."""
        if self.has_silent_node:
            return PROMPT_S * 1.2 ** (copies - 1)
        return HEDGE_S * 2.0 ** (copies - 1)


class HedgedRead(msgspec.Struct, eq=False):
    """One attempt of a read, and its copies."""

    node: str
    since: float
    """Time from which the response is due, or at which the latest copy was sent."""
    send_copy: Callable[[], Awaitable[HttpResponse | None]]
    """A function that returns a copy's response, or None if that cannot replace the original's."""
    is_receiving: Callable[[], bool]
    give_up: Callable[[str], None]
    """A function that ends the original attempt, given the reason."""
    count_downloads: Callable[[], int] = lambda: 0
    """A function that returns the number of the read's responses whose bytes are moving."""
    copies: int = 0
    has_unsent_copy: bool = False
    """True while a copy is paid for, but not sent yet."""
    tasks: tuple[asyncio.Task[None], ...] = ()
    response: HttpResponse | None = None
    """The response of the copy that won."""
    winner_s: float | None = None

    def cancel_redundant_copies(self) -> None:
        running = [task for task in self.tasks if not task.done()]
        if running and self.count_downloads() > len(running):
            for task in running:
                task.cancel()


class Hedging:
    """The hedged reads of one client, with one timer; used on its event loop.

    `responds(node, timeout_s)` sends a probe, and returns whether it succeeded.
    """

    def __init__(self, responds: Callable[[str, float], Awaitable[bool]]) -> None:
        self.budget = HedgeBudget()
        self._responds = responds
        self._reads: dict[HedgedRead, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._checks_at = 0.0
        self._loop: asyncio.AbstractEventLoop | None = None

    def begin(self, read: HedgedRead) -> None:
        """Watch a read until `end`. If a copy wins, set its `response` and call its `give_up`."""
        self._reads[read] = None
        if self._timer is None or read.since + HEDGE_S < self._checks_at:
            self._schedule_check(read.since + HEDGE_S)

    def end(self, read: HedgedRead) -> None:
        del self._reads[read]
        for task in read.tasks:
            task.cancel()
        if read.has_unsent_copy:
            self.budget.refund(1)
        if read.copies:
            self.budget.record_outcome(read.copies, read.winner_s)
        if self._timer and not self._reads and isinstance(self._loop, BackgroundLoop):
            self._timer.cancel()
            self._timer = None

    def _schedule_check(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._checks_at = at
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(at - monotonic(), self._copy_overdue)

    def _copy_overdue(self) -> None:
        self._timer = None
        now = monotonic()
        for read in self._reads:
            pause_s = self.budget.pause_s(read.copies) if read.copies else HEDGE_S
            if now < read.since + pause_s or read.has_unsent_copy or read.response is not None:
                continue
            read.cancel_redundant_copies()
            if not self.budget.take(now):
                continue
            if read.is_receiving():
                self.budget.refund(1)
                continue
            read.has_unsent_copy = True
            running = [task for task in read.tasks if not task.done()]
            read.tasks = (*running, asyncio.create_task(self._copy(read)))
        if self._reads:
            due = min(now if read.copies else read.since + HEDGE_S for read in self._reads)
            self._schedule_check(max(due, now + CHECK_S))

    async def _copy(self, read: HedgedRead) -> None:
        # If even a probe is slow, a further copy would only add load.
        needs_probe = read.copies > 0 and not self.budget.has_silent_node
        is_overloaded = needs_probe and not await self._responds(read.node, HEDGE_S / 2)
        read.has_unsent_copy = False
        if is_overloaded:
            self.budget.refund(1)
            return
        began = read.since = monotonic()
        read.copies += 1
        response = await read.send_copy()
        if response is not None and read.response is None:
            read.response = response
            read.winner_s = monotonic() - began
            read.give_up("a copy of the read has its response")

    def close(self) -> None:
        """Send no more copies. Those in flight end with their reads."""
        if self._timer is not None:
            self._timer.cancel()
