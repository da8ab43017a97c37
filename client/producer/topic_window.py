"""The batches of a producer whose stream is a topic.

    waiting ──> split by key ──> one `SendWindow` for each partition ──> resolved, oldest first

- A batch is split as a whole, because hashing many keys at once is several times faster.
- A part stays in its partition, whatever becomes of its attempts.
- A changed route is used only once all earlier parts have their outcomes, so that a key's records
  are committed in their order although it moves.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from time import monotonic
from typing import Final, TypeAlias

import msgspec

from ...common.partitions import public_name
from ..aio.concurrency import cancel_tasks
from ..errors import CuteError, OutcomeUnknown
from ..models.streams import Receipt
from ..protocol.batches import RecordRow, packed_size
from ..transport.calls.retry import Attempts, is_retryable
from ..transport.routes import Route
from .config import ProducerConfig
from .pending_batch import PendingBatch, Share
from .producer_pool import RegisteredProducer
from .send_window import SendBatch, SendWindow
from .stored_failures import without_tracebacks
from .unchecked_failures import UncheckedFailures

APPENDS_MAX: Final = 64
"""Maximum number of appends in flight in all partitions; over HTTP, each needs a connection."""

FindRoute: TypeAlias = Callable[[float, float], Awaitable[Route]]
"""A function that returns the topic's route, given a deadline and the time of a batch's close."""


class _SplitBatch(msgspec.Struct):
    batch: PendingBatch
    shares: list[Share]

    @property
    def is_done(self) -> bool:
        return all(share.outcome is not None for share in reversed(self.shares))


class TopicWindow:
    """The queued and in-flight batches of a producer on a topic; it is used like a `SendWindow`."""

    def __init__(
        self,
        topic: str,
        config: ProducerConfig,
        *,
        append: SendBatch,
        register: Callable[[float], Awaitable[RegisteredProducer]],
        find_route: FindRoute,
        close_open_batch: Callable[[], None],
        on_resolved: Callable[[PendingBatch], None],
        on_route: Callable[[Route], None],
        unseen: UncheckedFailures,
    ) -> None:
        self._topic = topic
        self._config = config
        self._append = append
        self._register = register
        self._find_route = find_route
        self._close_open_batch = close_open_batch
        self._on_resolved = on_resolved
        self._on_route = on_route
        self._unseen = unseen
        self._waiting: deque[PendingBatch] = deque()
        self._split: deque[_SplitBatch] = deque()
        self._route: Route | None = None
        """The route of the batches in `_split` that have keys."""
        self._windows: dict[str, SendWindow] = {}
        self._runners: dict[str, asyncio.Task[object]] = {}
        self._producer: RegisteredProducer | None = None
        """The newest producer. Sequences are counted per partition, so the windows share it."""
        self._producer_users: set[str] = set()
        self._registering = asyncio.Lock()
        self._turns = asyncio.Semaphore(APPENDS_MAX)
        self._wake = asyncio.Event()

    @property
    def record_count(self) -> int:
        """Number of records that are not resolved yet. Any thread may read it."""
        batches = [*self._waiting, *(split.batch for split in [*self._split])]
        return sum(batch.count for batch in batches)

    @property
    def has_room(self) -> bool:
        return len(self._waiting) + len(self._split) < self._config.in_flight

    @property
    def is_full(self) -> bool:
        return not self.has_room

    def submit(self, batch: PendingBatch) -> None:
        self._waiting.append(batch)
        self._wake.set()

    async def run(self) -> None:
        """Send batches and resolve them until cancelled."""
        try:
            while True:
                self._wake.clear()
                if not (self._waiting and await self._send_oldest()):
                    await self._wake.wait()
        finally:
            await self.close()

    async def close(self) -> None:
        """Fail all unresolved batches with OutcomeUnknown. `run` must not be running."""
        await cancel_tasks(*self._runners.values())
        self._runners.clear()
        while self._windows:
            _, window = self._windows.popitem()
            await window.close()  # its task may have been cancelled before its start
            window.detach()
        self._close_open_batch()
        failure = OutcomeUnknown("the producer was closed before a response arrived")
        self._fail_waiting(monotonic(), failure)

    def detach(self) -> None:
        """Forget the closed producer, which is then freed without the garbage collector."""
        self._close_open_batch = lambda: None
        self._on_resolved = lambda _: None
        self._on_route = lambda _: None

    async def _send_oldest(self) -> bool:
        """Split the oldest waiting batch, or fail it; return False if it has to wait."""
        self._join_waiting()
        batch, started_at = self._waiting[0], monotonic()
        keys = [getattr(row, "key", None) for row in batch.unpack()]
        if keys.count(None) == len(keys):  # they need no partitioner, and fix none
            self._submit_parts(self._waiting.popleft(), {self._topic: range(len(keys))})
            return True
        route = await self._route_or_failure(started_at + self._config.timeout_s, batch.closed_at)
        if isinstance(route, CuteError):
            self._fail_waiting(started_at if is_retryable(route) else batch.closed_at, route)
            return True
        if route != self._route:
            if self._split and self._route is not None:
                return False
            self._route = route
            self._on_route(route)
        if self._waiting and self._waiting[0] is batch:  # else it has failed meanwhile
            self._submit_parts(self._waiting.popleft(), route.split(keys))
        return True

    def _join_waiting(self) -> None:
        """Extend the oldest waiting batch by later ones, so that its parts are not tiny."""
        if self._route is None:
            return
        room = len(self._route.partitions) * self._config.batch_bytes - self._waiting[0].size
        while len(self._waiting) > 1 and (room := room - self._waiting[1].size) >= 0:
            self._waiting[0].extend(self._waiting[1])
            del self._waiting[1]

    async def _route_or_failure(self, deadline: float, since: float) -> Route | CuteError:
        try:
            return await self._find_route(deadline, since)
        except CuteError as error:
            failure = error
        return without_tracebacks(failure)

    def _submit_parts(self, batch: PendingBatch, positions: Mapping[str, Sequence[int]]) -> None:
        rows, batch.rows = batch.rows, []
        split = _SplitBatch(batch, [])
        self._split.append(split)
        for name, own in positions.items():
            window = self._window_of(public_name(name))
            for part in self._parts(rows, own, split.shares):
                window.submit(part)

    def _parts(
        self, rows: Sequence[RecordRow | bytes], positions: Sequence[int], shares: list[Share]
    ) -> Iterator[PendingBatch]:
        """Yield the rows at `positions` in batches within the limits, and add to `shares`."""
        own = [rows[position] for position in positions]
        is_small = len(own) <= self._config.batch_records
        if len(own) == 1 or (is_small and packed_size(own) <= self._config.batch_bytes):
            shares.append(Share(positions))
            yield PendingBatch(monotonic(), own, share=shares[-1])
        else:
            yield from self._parts(rows, positions[: len(own) // 2], shares)
            yield from self._parts(rows, positions[len(own) // 2 :], shares)

    def _window_of(self, partition: str) -> SendWindow:
        if partition not in self._windows:
            self._windows[partition] = SendWindow(
                partition,
                in_flight=self._config.in_flight,
                timeout_s=self._config.timeout_s,
                compression=self._config.compression,
                append=self._append_in_turn,
                register=partial(self._producer_for, partition),
                close_open_batch=lambda: None,
                on_resolved=self._on_part_resolved,
                unseen=UncheckedFailures(),  # parts have no futures
            )
        if partition not in self._runners or self._runners[partition].done():
            self._runners[partition] = asyncio.create_task(self._windows[partition].run())
        return self._windows[partition]

    async def _append_in_turn(self, stream: str, body: bytes, attempts: Attempts) -> Receipt:
        async with self._turns:
            return await self._append(stream, body, attempts)

    async def _producer_for(self, partition: str, deadline: float) -> RegisteredProducer:
        """Return a producer that has sent nothing to `partition`."""
        async with self._registering:
            producer = self._producer
            if producer is None or producer.is_inherited or partition in self._producer_users:
                producer = self._producer = await self._register(deadline)
                self._producer_users.clear()
            self._producer_users.add(partition)
            return producer

    def _on_part_resolved(self, part: PendingBatch) -> None:
        assert part.share is not None
        if isinstance(failure := part.share.outcome, OutcomeUnknown):
            # Whatever was accepted until now could be committed before that part.
            self._close_open_batch()
            self._fail_waiting(monotonic(), failure)
        self._resolve_finished()

    def _fail_waiting(self, since: float, failure: CuteError) -> None:
        """Fail the waiting batches that were closed by the time `since`, in their turn."""
        while self._waiting and self._waiting[0].closed_at <= since:
            batch = self._waiting.popleft()
            self._split.append(_SplitBatch(batch, [Share(range(batch.count), failure)]))
        self._resolve_finished()

    def _resolve_finished(self) -> None:
        while self._split and self._split[0].is_done:
            split = self._split.popleft()
            for failure, futures in split.batch.resolve_shares(split.shares).items():
                self._unseen.add(futures, failure)
            self._on_resolved(split.batch)
            self._wake.set()
