"""Ctrl-C and SIGTERM for a command that first finishes what it has begun."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Final

TERMINATION_S: Final = 5.0
"""Time to finish after SIGTERM. Docker kills a process after ten seconds."""


class Deadline:
    """A moment, set at any time, at which a block of code is left without an error."""

    def __init__(self) -> None:
        self._when: float | None = None
        self._timeout: asyncio.Timeout | None = None

    def set(self, seconds: float) -> None:
        """Let the deadline pass in `seconds`, unless it passes earlier."""
        when = asyncio.get_running_loop().time() + seconds
        if self._when is None or when < self._when:
            self._when = when
            if self._timeout is not None and not self._timeout.expired():
                self._timeout.reschedule(when)

    @asynccontextmanager
    async def enforced(self) -> AsyncIterator[None]:
        timeout = self._timeout = asyncio.timeout_at(self._when)
        try:
            async with timeout:
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
        finally:
            self._timeout = None


class StopSignals:
    """The signals that ask a command to stop."""

    def __init__(self) -> None:
        self.number: int | None = None
        """The first signal."""
        self.reading = Deadline()
        """Passes at the first signal."""
        self.finishing = Deadline()
        """Passes at the second Ctrl-C, or `TERMINATION_S` after SIGTERM."""

    @contextmanager
    def handled(self) -> Iterator[None]:
        """Handle the signals in this block, except those that the process was told to ignore."""
        loop = asyncio.get_running_loop()

        def handle(number: int, _: object) -> None:
            loop.call_soon_threadsafe(self._receive, number)

        with ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                for number in (signal.SIGINT, signal.SIGTERM):
                    if signal.getsignal(number) is not signal.SIG_IGN:
                        stack.callback(signal.signal, number, signal.signal(number, handle))
            yield

    def _receive(self, number: int) -> None:
        if number == signal.SIGTERM:
            self.finishing.set(TERMINATION_S)
        elif self.number is not None:
            self.finishing.set(0)
        self.number = self.number or number
        self.reading.set(0)
