"""The node's asyncio event loop, which limits I/O events per iteration and detects stalls.

asyncio handles all ready connections before it runs the callbacks that they schedule. With hundreds
of clients an iteration takes tens of milliseconds, and an append needs ten iterations. epoll
returns ready connections round-robin, so a limit starves none of them.

A stall is one long iteration: no socket is read and no timer fires until it ends. It is measured in
CPU time of the loop's thread, so waiting for a busy machine does not count. `cute sim --app`
replaces the two clocks and the logger here, so that measuring does not advance simulated time.
"""

from __future__ import annotations

import asyncio
import logging
import math
import selectors
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic, thread_time
from typing import Any, Final

from .platforms import new_selector

logger = logging.getLogger(__name__)

STALL_S: Final = 0.2
"""CPU time above which an event loop iteration counts as a stall."""
QUIET_S: Final = 10.0
"""Minimum time between two stall warnings, unless the second stall is the longest so far."""
_SLOW_CALLBACK_S: Final = 0.001
"""Elapsed time above which a callback's CPU time is read; that costs a system call."""


@dataclass
class StallStats:
    longest_s: float = 0.0
    """CPU time of the longest iteration, even if it is below STALL_S."""
    count: int = 0
    """Number of event loop iterations that took more than STALL_S of CPU time."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    return _MonitoredLoop(new_selector())


def stall_stats() -> StallStats:
    """Return the running loop's stall statistics; zeros unless `new_event_loop` created it."""
    loop = asyncio.get_running_loop()
    return loop.stalls if isinstance(loop, _MonitoredLoop) else StallStats()


class _TimedQueue(deque[Any]):
    """The loop's queue of ready callbacks, which finds the slowest one of each iteration.

    asyncio has no hook around callbacks, but it takes each from this queue just before running it.
    """

    __slots__ = ("_running", "_started_at", "cpu_s", "slowest", "slowest_s")

    def __init__(self) -> None:
        super().__init__()
        self._running: object = None
        self._started_at = 0.0
        self.cpu_s = 0.0
        """The latest reading of the thread's CPU clock."""
        self.slowest: object = None
        self.slowest_s = 0.0

    def popleft(self) -> Any:
        handle = deque.popleft(self)
        now = monotonic()
        if now - self._started_at > _SLOW_CALLBACK_S and self._running is not None:
            self._record_callback_time(now)
        self._running, self._started_at = handle._callback, now
        return handle

    def end_iteration(self) -> None:
        if self._running is None:
            self.cpu_s = thread_time()
        else:
            self._record_callback_time(monotonic())
            self._running = None

    def _record_callback_time(self, now: float) -> None:
        before_s, self.cpu_s = self.cpu_s, thread_time()
        # The CPU time includes the fast callbacks before; the elapsed time, other processes.
        took_s = min(self.cpu_s - before_s, now - self._started_at)
        if took_s > self.slowest_s:
            self.slowest, self.slowest_s = self._running, took_s


class _MonitoredLoop(asyncio.SelectorEventLoop):
    def __init__(self, selector: selectors.BaseSelector | None) -> None:
        super().__init__(selector)
        self._ready = _TimedQueue()
        self._quiet_until = -math.inf
        self.stalls = StallStats()

    def run_forever(self) -> None:
        self._ready.end_iteration()  # the thread's earlier work is not the loop's
        super().run_forever()

    def _run_once(self) -> None:
        ready = self._ready
        before_s = ready.cpu_s
        super()._run_once()  # type: ignore[misc]  # private, so missing from the stubs
        ready.end_iteration()
        took_s = ready.cpu_s - before_s
        if took_s > STALL_S:
            self._report_stall(took_s)
        if took_s > self.stalls.longest_s:
            self.stalls.longest_s = took_s
        ready.slowest, ready.slowest_s = None, 0.0

    def _report_stall(self, took_s: float) -> None:
        self.stalls.count += 1
        if monotonic() >= self._quiet_until or took_s > self.stalls.longest_s:
            self._quiet_until = monotonic() + QUIET_S
            logger.warning(
                "event loop stalled for %.0f ms of CPU time, %.0f ms of it in %s",
                took_s * 1000,
                self._ready.slowest_s * 1000,
                _name_of(self._ready.slowest),
            )


def _name_of(callback: object) -> str:
    """Name a callback without its arguments, which may hold records or tokens."""
    while isinstance(callback, partial):
        callback = callback.func
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Task):
        callback = owner.get_coro()
    name: str = getattr(callback, "__qualname__", type(callback).__qualname__)
    if isinstance(owner, asyncio.Transport):  # all sockets share asyncio's callbacks
        with suppress(AttributeError, NotImplementedError):  # a closed one may have no protocol
            return f"{name} of {type(owner.get_protocol()).__qualname__}"
    return name
