"""The end of a follower's wait for the leader's response, and what is then known of the request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import aiohttp

from ..requests.admission.thresholds import GIVE_UP_S
from ..requests.context import Context
from .request import Request

DEPOSED_S: Final = 0.2
"""Grace period for a deposed leader to respond; long enough for a leadership transfer."""
WATCH_S: Final = 0.1
"""Interval of the check for a new leader, while requests wait for the leader's response."""
MARGIN_S: Final = 1.0
"""Time for the network, added to the request's own timeout."""


class NotConnected(Exception):
    """The leader was not reached: nothing was sent."""

    @property
    def reason(self) -> str:
        """The cause, without the request's path, which may name a stream."""
        cause = self.__cause__
        is_os_error = isinstance(cause, aiohttp.ClientConnectorError)
        return str(cause) if is_os_error else "the connection timed out"


class ResponseLost(Exception):
    """The request was sent, at least in part, and no complete response arrived."""


def is_deposed(context: Context, term: int) -> bool:
    """Return whether the leader of `term` has a successor, or this node is cut off."""
    status = context.live_replica().status
    return context.fitness.is_cut_off if status.leader_id is None else status.term > term


@dataclass(slots=True)
class _Forward:
    context: Context
    term: int
    write: Request | None
    sent_at: float
    has_waited: bool = False
    """Whether the write's client was still there `GIVE_UP_S` after it was sent."""


class LeaderWatch:
    """A timer that makes forwarded requests time out once their leader is deposed or lost."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Timeout, _Forward] = {}
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def timeout_when_deposed(
        self, context: Context, term: int, write: Request | None = None
    ) -> AsyncIterator[None]:
        """Watch the block, which also ends if the client of `write` gives up."""
        async with asyncio.Timeout(None) as timeout:
            self._waiting[timeout] = _Forward(
                context, term, write, asyncio.get_running_loop().time()
            )
            if self._timer is None:
                self._schedule_check()
            try:
                yield
            finally:
                self._waiting.pop(timeout, None)

    def _schedule_check(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(WATCH_S, self._check)

    def _check(self) -> None:
        self._timer = None
        now = asyncio.get_running_loop().time()
        for timeout, each in list(self._waiting.items()):
            is_here = each.write is not None and each.write.transport is not None
            if is_deposed(each.context, each.term) or (each.has_waited and not is_here):
                del self._waiting[timeout]
                timeout.reschedule(now + DEPOSED_S)
            each.has_waited = is_here and now - each.sent_at >= GIVE_UP_S
        if self._waiting:
            self._schedule_check()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
