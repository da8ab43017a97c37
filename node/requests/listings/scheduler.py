"""The bounds on listings, for any number of callers. node/DESIGN.md has the reasons.

A *queue* builds one listing at a time. Callers that wait for an equal listing share it. A caller
leaves the queue before its response is sent, so one that does not read holds only compressed bytes.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import asynccontextmanager, nullcontext
from typing import Final, Protocol, TypeAlias
from weakref import WeakValueDictionary

from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.steps import next_step

from .body import ListingBody

DELIVERIES_MAX: Final = 64
"""Number of large listings that are sent at a time; each also fills its connection's buffer."""
STALLED_S: Final = 5.0
"""Time without progress after which a client is disconnected, if another listing needs room."""
SLOW_S: Final = 60.0
"""Total time of a delivery after which its client is disconnected, if another one needs room."""
_RECHECK_S: Final = 0.02

Build: TypeAlias = Callable[[], Awaitable[ListingBody]]


class Budget(Protocol):
    """The node's memory budget for responses."""

    bytes_max: int

    def count_unsent(self, change: int) -> None: ...


class Delivery:
    """A listing on its way to one client."""

    def __init__(self, body: ListingBody, transport: asyncio.Transport) -> None:
        self.body = body
        self._transport = transport
        self._began_at = self._progressed_at = clock.now()

    def pieces(self) -> Iterator[bytes]:
        """Yield the pieces; the caller takes the next when the connection has room for it."""
        for piece in self.body.pieces():
            self._progressed_at = clock.now()
            yield piece

    def abort_if_stalled(self) -> None:
        now = clock.now()
        if now >= self._progressed_at + STALLED_S or now >= self._began_at + SLOW_S:
            self._transport.abort()


class _Round:
    """The callers that share a listing. If the one that builds it fails, the next one tries."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.body: ListingBody | None = None


class ListingScheduler:
    def __init__(self, responses: Budget) -> None:
        self._responses = responses
        self._charged_bytes = 0
        self._queues = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._open_rounds = WeakValueDictionary[Hashable, _Round]()
        """The rounds whose build has not begun, so that its result is not stale for a newcomer."""
        self._deliveries: list[Delivery] = []
        self._admission = asyncio.Lock()

    @asynccontextmanager
    async def deliver(
        self, transport: asyncio.Transport, build: Build, queue: str | None, key: Hashable
    ) -> AsyncIterator[Delivery]:
        """Build a listing, and count its memory while the block sends it.

        `queue` is one of a few fixed names, or None for a listing that is known to be short. `key`
        has everything that the bytes depend on, including the caller; None prevents sharing.
        Raises what `build` raises, and ConnectionResetError if the client left while it waited.
        """
        joined = _Round() if key is None else self._open_rounds.setdefault((queue, key), _Round())
        async with joined.lock:
            needs_queue = queue is not None and joined.body is None
            async with self._queues[queue or ""] if needs_queue else nullcontext():
                if needs_queue:
                    await next_step()
                if transport.is_closing():
                    raise ConnectionResetError("the client disconnected")
                if joined.body is None:
                    if self._open_rounds.get((queue, key)) is joined:
                        del self._open_rounds[queue, key]
                    joined.body = await build()
                delivery = await self._admit(joined.body, transport)
        try:
            yield delivery
        finally:
            if not delivery.body.is_small:
                self._deliveries.remove(delivery)
                self._update_charge()

    async def _admit(self, body: ListingBody, transport: asyncio.Transport) -> Delivery:
        """Wait for room to send `body`, at the expense of clients that do not read."""
        if body.is_small:
            return Delivery(body, transport)
        async with self._admission:
            while not self._has_room(body):
                for delivery in self._deliveries:
                    delivery.abort_if_stalled()
                await asyncio.sleep(_RECHECK_S)
            delivery = Delivery(body, transport)
            self._deliveries.append(delivery)
            self._update_charge()
            return delivery

    @property
    def _bytes_max(self) -> int:
        """The listings' part of the response budget; the rest is left for records."""
        return self._responses.bytes_max // 2

    def _bodies(self) -> set[ListingBody]:
        return {delivery.body for delivery in self._deliveries}

    def _has_room(self, body: ListingBody) -> bool:
        if len(self._deliveries) >= DELIVERIES_MAX:
            return False
        bodies = self._bodies() | {body}
        # A listing that exceeds the budget is sent alone, or it could never be read.
        return len(bodies) == 1 or _compressed_bytes(bodies) <= self._bytes_max

    def _update_charge(self) -> None:
        charged_bytes = min(_compressed_bytes(self._bodies()), self._bytes_max)
        self._responses.count_unsent(charged_bytes - self._charged_bytes)
        self._charged_bytes = charged_bytes


def _compressed_bytes(bodies: set[ListingBody]) -> int:
    return sum(body.compressed_bytes for body in bodies)
