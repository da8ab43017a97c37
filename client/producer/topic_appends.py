"""The calls of `produce` on topics, which are routed and sent in the order of the calls.

    unrouted ──> waiting for a route ──> borrowing a producer ──> in flight ──> outcome
                        ^                                             │
                        └──────────── its route is outdated ──────────┘

- A call is *unrouted* from its beginning until it needs a route. So one that is sent by the bare
  name, and refused because the stream is a topic, is still routed before the later ones.
- Another route is used only once no call is in flight with the former one. Each of them then has
  its outcome, or waits again in its old place.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Collection
from functools import partial
from heapq import heappop, heappush
from itertools import count
from time import monotonic
from typing import Final

import msgspec

from ...common.partitions import public_name
from ..errors import Refused
from ..models.streams import Receipt
from ..partitions import partition_required
from ..protocol.batches import PackedBody
from ..transport.calls.retry import Attempts
from ..transport.links.lifetime import Lifetime
from ..transport.links.line import Line, wait_for_turn
from ..transport.routes import Route, Routes, is_outdated_route
from .producer_pool import ProducerPool, Stamp
from .send_window import SendBatch

_SEVERAL_PARTITIONS: Final = (
    "the keys of this atomic batch belong to several of them. Call transact() or producer(), which"
    " split it, or name one"
)


class RoutedCall(msgspec.Struct, eq=False):
    """One append by a topic's name, without a condition or an idempotency key."""

    number: int
    """Its place among the client's calls, from `TopicAppends.numbers`."""
    keys: Collection[bytes | None]
    packed: PackedBody
    append: SendBatch
    deadline: float
    began_at: float = msgspec.field(default_factory=monotonic)
    route: Route | None = None
    """The route of its present or last attempts; None without keys, which need none."""
    is_waiting: bool = False
    is_released: bool = False
    """True from the end of its wait for a route until those attempts have ended."""
    woken: asyncio.Future[None] | None = None

    @property
    def has_keys(self) -> bool:
        return any(key is not None for key in self.keys)

    def __lt__(self, other: RoutedCall) -> bool:
        return self.number < other.number

    def wake(self) -> None:
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)


class _Queue:
    """The unfinished calls on one topic."""

    def __init__(self) -> None:
        self.call_count = 0
        self.route: Route | None = None
        """The route of the released calls that have keys."""
        self.routed_count = 0
        """Number of those calls."""
        self.before_pool = Line()
        self.before_sending = Line()
        """The order after the pool, where one call may have to register a producer."""
        self._waiting: list[RoutedCall] = []
        """A heap. A call that has stopped waiting stays until it is the first."""

    def add(self, call: RoutedCall) -> None:
        call.is_waiting = True
        heappush(self._waiting, call)

    def first(self) -> RoutedCall | None:
        """Return the earliest call that waits for a route."""
        while self._waiting and not self._waiting[0].is_waiting:
            heappop(self._waiting)
        return self._waiting[0] if self._waiting else None

    def wake_first(self) -> None:
        if (first := self.first()) is not None:
            first.wake()

    def release_first(self) -> None:
        """Let the call that `first` has returned go on, with the present route."""
        call = heappop(self._waiting)
        call.is_waiting, call.is_released = False, True
        if call.has_keys:
            call.route = self.route
            self.routed_count += 1
        self.before_pool.join(call.number)
        self.before_sending.join(call.number)
        call.wake()

    def remove(self, call: RoutedCall) -> None:
        """Take out a call that has waited, or whose attempts have ended."""
        if call.is_released and call.route is not None:
            self.routed_count -= 1
        call.is_waiting = call.is_released = False
        self.before_pool.leave(call.number)
        self.before_sending.leave(call.number)
        self.wake_first()


class TopicAppends:
    """A client's appends by the names of topics, between their calls and the pool of producers."""

    numbers = count()
    """The numbers of the calls, in their order. It cannot be copied, so clients share it."""

    def __init__(self, routes: Routes, pool: ProducerPool, lifetime: Lifetime) -> None:
        self._routes = routes
        self._pool = pool
        self._lifetime = lifetime
        self.unrouted = defaultdict[str, OrderedDict[int, None]](OrderedDict)
        """The ascending numbers of each stream's unrouted calls, which `produce` adds."""
        self.queues: dict[str, _Queue] = {}

    def __contains__(self, stream: str) -> bool:
        return stream in self.queues or stream in self._routes

    def remove_unrouted(self, stream: str, number: int) -> None:
        """Stop holding back the later calls, since this one has ended or waits for a route."""
        numbers = self.unrouted.get(stream)
        if numbers is None or number not in numbers:
            return
        del numbers[number]
        if not numbers:
            del self.unrouted[stream]
        if stream in self.queues:
            self.queues[stream].wake_first()

    async def append(self, topic: str, call: RoutedCall) -> Receipt:
        """Append a batch to the partition of its keys.

        Raises UnknownStream if the topic is gone, PartitionRequired if it cannot route the batch.
        """
        if self._lifetime.is_off_loop():
            if (receipt := await self._append_off_loop(topic, call)) is not None:
                return receipt
            await self._lifetime.switch_to_loop()
        if (queue := self.queues.get(topic)) is None:
            queue = self.queues[topic] = _Queue()
        queue.call_count += 1
        self.remove_unrouted(topic, call.number)
        try:
            return await self._append_in_turn(topic, queue, call)
        finally:
            queue.call_count -= 1
            if not queue.call_count:
                del self.queues[topic]
                if queue.route is not None and len(queue.route.partitions) == 1:
                    self._routes.forget(topic)  # it is a plain stream now

    async def _append_off_loop(self, topic: str, call: RoutedCall) -> Receipt | None:
        """Append on the calling thread, which has no earlier call; None if that needs a route."""
        if call.has_keys:
            call.route = self._routes.cached(topic, call.began_at)
            if call.route is None:
                return None
        return await self._attempt(topic, call, None)

    async def _append_in_turn(self, topic: str, queue: _Queue, call: RoutedCall) -> Receipt:
        while True:
            queue.add(call)
            try:
                await self._wait_for_route(topic, queue, call)
                await queue.before_pool.pass_in_turn(call.number, call.deadline)
                if (receipt := await self._attempt(topic, call, queue.before_sending)) is not None:
                    return receipt
            finally:
                queue.remove(call)

    async def _wait_for_route(self, topic: str, queue: _Queue, call: RoutedCall) -> None:
        """Wait until the call is released. The first one that waits finds the route for all."""
        while call.is_waiting:
            if self._is_next(topic, queue, call):
                route = queue.route
                if call.has_keys:
                    route = await self._routes.for_appends(
                        topic, call.deadline, call.began_at, call.route
                    )
                is_usable = route is queue.route or not queue.routed_count
                if is_usable and self._is_next(topic, queue, call):
                    self._release(topic, queue, route)
            if call.is_waiting:
                call.woken = asyncio.get_running_loop().create_future()
                await wait_for_turn(call.woken, call.deadline)

    def _is_next(self, topic: str, queue: _Queue, call: RoutedCall) -> bool:
        """Return whether no earlier call waits for a route, or may yet need one."""
        unrouted = self.unrouted.get(topic)
        return call is queue.first() and (not unrouted or next(iter(unrouted)) > call.number)

    def _release(self, topic: str, queue: _Queue, route: Route | None) -> None:
        """Release the first call, and the next ones that may use `route`."""
        if queue.route is not None and route is not queue.route:
            # On a recreated topic their sequences would be refused, and later calls would overtake.
            self._pool.discard_idle()
        queue.route = route
        queue.release_first()
        while (call := queue.first()) is not None and self._is_next(topic, queue, call):
            is_current = route is not None and route is self._routes.cached(topic, call.began_at)
            if call.has_keys and (not is_current or route is call.route):
                call.wake()
                return
            queue.release_first()

    async def _attempt(self, topic: str, call: RoutedCall, line: Line | None) -> Receipt | None:
        """Send the batch by its route; return None if that is outdated, and nothing is stored."""
        partition, route = public_name(topic), call.route
        if route is not None:
            partition, *others = {public_name(route.partition_for(key)) for key in call.keys}
            if others:
                await self._refuse_several(topic, call, route)
                return None
        attempts = Attempts(call.deadline, route_id=None if route is None else route.id)
        send = partial(_send, call, partition, attempts, line)
        try:
            return await self._pool.append(partition, send, attempts)
        except Refused as refusal:
            if route is None or not is_outdated_route(refusal):
                raise
        return None

    async def _refuse_several(self, topic: str, call: RoutedCall, route: Route) -> None:
        """Refuse a batch that `route` splits, unless the leader has another route by now."""
        if await self._routes.look_up(topic, call.deadline) == route:
            raise partition_required(topic, len(route.partitions), _SEVERAL_PARTITIONS)


async def _send(
    call: RoutedCall, partition: str, attempts: Attempts, line: Line | None, stamp: Stamp
) -> Receipt:
    if line is not None:
        await line.pass_in_turn(call.number, call.deadline)
    return await call.append(partition, call.packed.with_stamp(stamp), attempts)
