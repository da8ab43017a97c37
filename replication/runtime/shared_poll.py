"""A wait for a condition, at a cost that does not grow with the number of waiting requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class SharedPoll:
    """Checks a condition every `period_s` while any task waits for it."""

    def __init__(self, condition: Callable[[], bool], period_s: float) -> None:
        self._condition = condition
        self._period_s = period_s
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._is_polling = False

    async def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the condition, and return whether it holds."""
        try:
            async with asyncio.timeout(timeout_s):
                while not self._condition():
                    await self._wait_for_wakeup()
        except TimeoutError:
            return self._condition()
        return True

    async def _wait_for_wakeup(self) -> None:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        if not self._is_polling:
            self._poll()
        try:
            await waiter
        finally:
            del self._waiters[waiter]

    def _poll(self) -> None:
        self._is_polling = bool(self._waiters) and not self._condition()
        if self._is_polling:
            asyncio.get_running_loop().call_later(self._period_s, self._poll)
            return
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
