"""Small calls that start in one iteration of the event loop, and share one request.

There is no timer. The first call lets the iteration end, and then goes on alone if no other has
joined it. Otherwise a task sends the request for all.

A call that the shared request does not settle goes on alone too, so it gets its own error.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from copy import copy
from time import monotonic
from typing import ClassVar

from ...errors import Refused, Throttled
from .retry import Attempts, is_retryable

LATER_S_MAX = 0.05
LATER_SHARE_MAX = 0.02
"""Limits on the time by which a call's deadline may follow that of its request: in seconds, and as
a share of the timeout.
"""


class SharedRequest[Item, Result](ABC):
    """The calls of one request, each with its item: a record, an offset or a key."""

    CALLS_MAX: ClassVar[int]
    BYTES_MAX: ClassVar[int]

    def __init__(self, deadline: float) -> None:
        self._attempts = Attempts(deadline)
        self._calls: dict[asyncio.Future[Result | None], Item] = {}
        """The waiting calls, in order. One may be cancelled, and not have noticed yet."""
        self._bytes = 0
        self._is_open = True
        self._task: asyncio.Task[None] | None = None
        later_s = LATER_SHARE_MAX * (deadline - monotonic())
        self._last_deadline = deadline + min(later_s, LATER_S_MAX)

    def has_room(self, deadline: float, size: int) -> bool:
        """Return whether a call can join, whose item has `size` bytes."""
        return (
            self._is_open
            and self._attempts.deadline <= deadline <= self._last_deadline
            and len(self._calls) < self.CALLS_MAX
            and self._bytes + size <= self.BYTES_MAX
        )

    async def join(self, loop: asyncio.AbstractEventLoop, item: Item, size: int) -> Result | None:
        """Return the call's result, or raise its error; return None if it has to go on alone."""
        outcome: asyncio.Future[Result | None] = loop.create_future()
        is_first = not self._calls
        self._calls[outcome] = item
        self._bytes += size
        try:
            if is_first:
                await asyncio.sleep(0)
                if self._task is None:
                    self._close()
                    await self._wait_for_turn()
                    return None
            elif self._task is None:
                # Not `create_task`: an eager task would send at once, before earlier calls.
                self._task = asyncio.Task(self._run(), loop=loop)
            return await outcome
        except asyncio.CancelledError:
            outcome.cancel()
            raise
        finally:
            del self._calls[outcome], outcome  # a failure's traceback would be in a cycle with it
            if not self._calls:
                self._close()
                if self._task is not None:
                    self._task.cancel()

    def _close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._on_closed()

    async def _run(self) -> None:
        self._close()
        try:
            await self._wait_for_turn()
            await self._send()
        except asyncio.CancelledError:
            for outcome in self._calls:
                outcome.cancel()
            raise
        except Exception as error:
            if not self._lets_calls_go_on(error):
                for outcome in self._waiting():
                    outcome.set_exception(copy(error))
        for outcome in self._waiting():
            outcome.set_result(None)

    def _waiting(self) -> dict[asyncio.Future[Result | None], Item]:
        return {outcome: item for outcome, item in self._calls.items() if not outcome.done()}

    def _lets_calls_go_on(self, error: Exception) -> bool:
        """Return whether `error` is a refusal that need not apply to each call by itself."""
        if not isinstance(error, Refused) or monotonic() >= self._attempts.deadline:
            return False
        return isinstance(error, Throttled) or not is_retryable(error)

    @abstractmethod
    def _on_closed(self) -> None:
        """Note that no further call can join."""

    async def _wait_for_turn(self) -> None:  # noqa: B027  # by default it need not wait
        """Wait until the request, or its only call, may be sent."""

    @abstractmethod
    async def _send(self) -> None:
        """Send the request for the `_waiting` calls, and give them their results."""
