"""The batches of a producer whose stream is a topic.

    waiting ──> split by key ──> one `SendWindow` for each partition ──> resolved, oldest first

- A batch is split as a whole, because hashing many keys at once is several times faster.
- A part stays in its partition, unless the leader refuses its route and no attempt can be stored.
  It is then split again, with the later parts of that partition, and before any waiting batch.
- A changed route is used only once all earlier parts have their outcomes, so that a key's records
  are committed in their order although it moves.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from time import monotonic
from typing import Final, TypeAlias

import msgspec

from ...common.partitions import public_name
from ..aio.concurrency import cancel_tasks
from ..errors import CuteError, OutcomeUnknown, PartitionRequired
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

FindRoute: TypeAlias = Callable[[float, float, Route | None], Awaitable[Route]]
"""A function that returns the topic's route; see `Routes.for_appends`."""
_Rows: TypeAlias = Sequence[RecordRow | bytes]


class _SplitBatch(msgspec.Struct):
    batch: PendingBatch
    shares: list[Share]

    @property
    def is_done(self) -> bool:
        return all(share.outcome is not None for share in reversed(self.shares))

    @property
    def is_in_flight(self) -> bool:
        return any(share.outcome is None and not share.refused_rows for share in self.shares)

    def take_refused(self) -> tuple[list[int], _Rows]:
        """Remove the shares that wait to be routed again; return their positions and records."""
        rows: dict[int, RecordRow | bytes] = {}
        for share in self.shares:
            rows.update(zip(share.positions, share.refused_rows, strict=False))
        self.shares = [share for share in self.shares if not share.refused_rows]
        positions = sorted(rows)
        return positions, [rows[position] for position in positions]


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
        self._has_refused = False
        """True while shares in `_split` wait to be routed again."""
        self._windows: dict[str, SendWindow] = {}
        self._runners: dict[str, asyncio.Task[None]] = {}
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
                if not await self._send_next():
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
        self._fail_refused(failure)
        self._fail_waiting(monotonic(), failure)

    def detach(self) -> None:
        """Forget the closed producer, which is then freed without the garbage collector."""
        self._close_open_batch = lambda: None
        self._on_resolved = lambda _: None
        self._on_route = lambda _: None

    async def _send_next(self) -> bool:
        """Route the oldest records that need it, or fail them; return False if none can be."""
        if self._has_refused:
            return await self._send_refused()
        return bool(self._waiting) and await self._send_oldest()

    async def _send_oldest(self) -> bool:
        self._join_waiting()
        batch, started_at = self._waiting[0], monotonic()
        route: Route | CuteError | None = None
        keys = _keys_of(batch.unpack())
        if keys.count(None) < len(keys):  # others need no partitioner, and fix none
            route = await self._route_or_failure(batch.closed_at)
        if self._has_refused or not self._waiting or self._waiting[0] is not batch:
            return True  # a part has failed meanwhile
        if isinstance(route, Route):
            if route != self._route and self._split and self._route is not None:
                return False
            self._use(route)
        elif route is not None and not isinstance(route, PartitionRequired):
            self._fail_waiting(started_at if is_retryable(route) else batch.closed_at, route)
            return True
        rows, batch.rows = batch.rows, []
        self._split.append(split := _SplitBatch(self._waiting.popleft(), []))
        self._submit_parts(split, range(len(rows)), rows, keys, route)
        self._resolve_finished()
        return True

    async def _send_refused(self) -> bool:
        if any(split.is_in_flight for split in self._split):
            return False
        route = await self._route_or_failure(monotonic(), refused=self._route)
        if isinstance(route, Route):
            self._use(route)
        elif not isinstance(route, PartitionRequired):
            self._fail_refused(route)
            return True
        self._has_refused = False
        for split in self._split:
            positions, rows = split.take_refused()
            self._submit_parts(split, positions, rows, _keys_of(rows), route)
        self._resolve_finished()
        return True

    def _use(self, route: Route) -> None:
        if route is not self._route:
            self._route = route
            self._on_route(route)

    def _join_waiting(self) -> None:
        """Extend the oldest waiting batch by later ones, so that its parts are not tiny."""
        if self._route is None:
            return
        room = len(self._route.partitions) * self._config.batch_bytes - self._waiting[0].size
        while len(self._waiting) > 1 and (room := room - self._waiting[1].size) >= 0:
            self._waiting[0].extend(self._waiting[1])
            del self._waiting[1]

    async def _route_or_failure(
        self, since: float, refused: Route | None = None
    ) -> Route | CuteError:
        try:
            return await self._find_route(monotonic() + self._config.timeout_s, since, refused)
        except CuteError as error:
            failure = error
        return without_tracebacks(failure)

    def _submit_parts(
        self,
        split: _SplitBatch,
        positions: Sequence[int],
        rows: _Rows,
        keys: Sequence[bytes | None],
        route: Route | PartitionRequired | None,
    ) -> None:
        """Send a batch's records at ascending `positions`. Without a route, keyed ones fail."""
        if isinstance(route, Route):
            by_partition = route.split(keys)
        else:
            if keyed := [positions[at] for at, key in enumerate(keys) if key is not None]:
                split.shares.append(Share(keyed, route))
            keyless = [at for at, key in enumerate(keys) if key is None]
            by_partition, route = {self._topic: keyless} if keyless else {}, None
        for name, own in by_partition.items():
            window = self._window_of(public_name(name))
            is_whole = len(positions) == positions[-1] + 1
            own_positions = own if is_whole else [positions[at] for at in own]
            for part in self._parts([rows[at] for at in own], own_positions, split.shares):
                part.route = route
                window.submit(part)

    def _parts(
        self, rows: list[RecordRow | bytes], positions: Sequence[int], shares: list[Share]
    ) -> Iterator[PendingBatch]:
        """Yield the rows in batches within the limits, and add their positions to `shares`."""
        is_small = len(rows) <= self._config.batch_records
        if len(rows) == 1 or (is_small and packed_size(rows) <= self._config.batch_bytes):
            shares.append(Share(positions))
            yield PendingBatch(monotonic(), rows, share=shares[-1])
        else:
            half = len(rows) // 2
            yield from self._parts(rows[:half], positions[:half], shares)
            yield from self._parts(rows[half:], positions[half:], shares)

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
            self._runners[partition] = asyncio.create_task(self._run(self._windows[partition]))
        return self._windows[partition]

    async def _run(self, window: SendWindow) -> None:
        """Run a partition's window, and take back the parts whose route it finds outdated."""
        while True:
            for part in await window.run():
                assert part.share is not None
                part.share.refused_rows = part.unpack()
            self._has_refused = True
            self._wake.set()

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
        if self._has_refused:
            self._wake.set()
        self._resolve_finished()

    def _fail_refused(self, failure: CuteError) -> None:
        """Fail the shares without an outcome, of which none may be in flight."""
        for split in self._split:
            for share in split.shares:
                if share.outcome is None:
                    share.outcome, share.refused_rows = failure, ()
        self._has_refused = False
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


def _keys_of(rows: _Rows) -> list[bytes | None]:
    return [getattr(row, "key", None) for row in rows]
