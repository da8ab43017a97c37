"""One timer for many callbacks, most of which are removed before they are due."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic

from .lifetime import BackgroundLoop


class SharedTimer:
    """Callbacks by their time; used on one event loop. A timer for each would cost more."""

    def __init__(self) -> None:
        self._due_at: dict[Callable[[], None], float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._fires_at = float("inf")
        self._may_stay = True

    def add(self, callback: Callable[[], None], at: float) -> None:
        self._due_at[callback] = at
        if at < self._fires_at:
            self._schedule(at)

    def remove(self, callback: Callable[[], None]) -> None:
        self._due_at.pop(callback, None)
        if not (self._may_stay or self._due_at):
            self.cancel()

    def cancel(self) -> None:
        self._fires_at = float("inf")
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self, at: float) -> None:
        self.cancel()
        loop = asyncio.get_running_loop()
        self._may_stay = not isinstance(loop, BackgroundLoop)
        self._fires_at = at
        self._timer = loop.call_later(at - monotonic(), self._fire)

    def _fire(self) -> None:
        now = max(monotonic(), self._fires_at)
        self._fires_at = float("inf")
        for callback in [callback for callback, at in self._due_at.items() if at <= now]:
            del self._due_at[callback]
            callback()
        if self._due_at:
            self._schedule(min(self._due_at.values()))
