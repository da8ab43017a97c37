"""The common part of a stream's subscribers and of the global order's: credit, quota, and end."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from time import perf_counter
from typing import Final, NamedTuple, Protocol

from ...common import frames
from ...common.rate_limit import rate_limited
from ...common.units import KiB
from ...replication.errors import ReplicationError
from ..requests.activity.summary import RequestSummary, Sender
from ..requests.admission.access import Caller
from ..requests.context import Context
from ..requests.problems import Problem, to_problem
from ..requests.reads.freshness import wait_for_index, wait_started
from .responses import problem_frame

logger = logging.getLogger(__name__)

ROUTE: Final = ("door", "FOLLOW")
"""The `route` and `method` labels of subscriptions in the request metrics."""
PAGE_BYTES: Final = 256 * KiB
"""Number of bytes of batches to read and send per page."""
PAUSE_S_EACH: Final = 0.0003
"""Pause per subscriber between two reads of a feed, so that more records share a page."""
PAUSE_S_MAX: Final = 0.007
_PAUSE_S_MIN: Final = 0.001


class SubscriberConnection(Protocol):
    """The part of a connection that a subscriber needs."""

    sender: Sender
    turn: asyncio.Lock
    """The turn to read a page, among the connection's subscribers that catch up."""

    @property
    def is_congested(self) -> bool:
        """Whether the write buffer is full because the client does not read."""

    def push(self, frame: bytes) -> None:
        """Queue a frame for sending; queued frames are coalesced into one write."""

    def push_page(self, read: RequestSummary, request_id: int, payload: bytes) -> None:
        """Like `push`, for a PAGE of `read`."""

    def has_room_for(self, size: int) -> bool:
        """Return whether the response budget can take `size` more bytes for this client."""

    async def drain(self) -> None:
        """Wait until the connection is not congested."""

    def forget(self, request_id: int) -> None:
        """Unregister a subscriber that the node has ended with an error."""


class Follow(NamedTuple):
    """A client's request for a subscription."""

    outlet: SubscriberConnection
    request_id: int
    credit: int
    caller: Caller


class Subscriber(ABC):
    """One subscription. It owns the client's credit, and the task that reads for it alone."""

    def __init__(
        self,
        context: Context,
        follow: Follow,
        streams: Sequence[str],
        on_end: Callable[[Subscriber], None],
    ) -> None:
        self._outlet, self._request_id, self._credit, self.caller = follow
        self.summary = RequestSummary(
            ROUTE,
            self.caller,
            self._outlet.sender,
            "read",
            streams,
            perf_counter(),
            has_waited=True,
        )
        self._context = context
        self._on_end = on_end
        self._room = asyncio.Event()
        self._has_first_page = False
        self._is_over = False
        self._start(self._begin)

    @abstractmethod
    async def _begin(self) -> None:
        """Send the first page, and those that no other task sends."""

    @property
    def has_room(self) -> bool:
        return self._credit > 0 and not self._outlet.is_congested and not self.caller.wait_s()

    def add_credit(self, credit: int) -> None:
        self._credit = min(self._credit + credit, frames.CREDIT_MAX)
        self.wake_if_has_room()

    def wake_if_has_room(self) -> None:
        if self.has_room:
            self._room.set()

    def push(self, payload: bytes) -> None:
        self._credit -= len(payload)
        self.caller.charge(len(payload))
        self._outlet.push_page(self.summary, self._request_id, payload)
        if not self._has_first_page:
            self._has_first_page = True
            self._context.traffic.count_response(ROUTE, 200)

    def fail(self, error: Exception) -> None:
        """Send the error as a problem and end, unless the subscriber has ended already."""
        if self._is_over:
            return
        problem = to_problem(error, writes=False)
        if not isinstance(error, Problem | ReplicationError):
            logger.error("read for a FOLLOW request failed", exc_info=error, extra=rate_limited())
        context = self._context
        context.traffic.count_response(ROUTE, problem.status)
        self.summary.errors = [(stream, problem.code) for stream in self.summary.streams]
        self._outlet.push(problem_frame(context, self._request_id, problem))
        self._outlet.forget(self._request_id)
        self.end()

    def end(self) -> None:
        """End the subscription without notifying the client."""
        if self._is_over:
            return
        self._context.activity.record(self.summary)
        self._is_over = True
        self._on_end(self)
        if self._task is not asyncio.current_task():
            self._task.cancel()
        del self._task  # its traceback would keep a page and the connection until the next GC

    def _start(self, read: Callable[[], Awaitable[None]]) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run_or_fail(read))

    async def _run_or_fail(self, read: Callable[[], Awaitable[None]]) -> None:
        try:
            await read()
        except Exception as error:
            self.fail(error)

    async def _wait_until_applied(self, index: int) -> None:
        """Wait until this node serves reads, and has applied the Raft index `index`."""
        context = self._context
        if not context.has_caught_up:
            await wait_started(context)
        context.live_replica().status.check_voters_joined()
        await wait_for_index(context, index)

    async def _wait_for_room(self) -> None:
        while not self.has_room:
            if pause_s := self.caller.wait_s():
                await asyncio.sleep(pause_s)
                continue
            self._room.clear()
            await self._room.wait()


async def pause_between_pages(subscribers: int) -> None:
    """Give many subscribers several records a page, so work is not subscribers times records."""
    pause_s = min(PAUSE_S_MAX, PAUSE_S_EACH * subscribers)
    await asyncio.sleep(pause_s if pause_s >= _PAUSE_S_MIN else 0)
