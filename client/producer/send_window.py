"""The batches of one producer that are in flight, in the order of their sequences.

    queue ──> flights (at most `in_flight`, sequences k, k+1, …) ──> resolved, oldest first

- The cluster appends sequence k+1 of a producer only after k. A batch that overtakes another
  is refused with out_of_order_sequence, waits until it is the oldest, and is sent again. No
  new batch is sent during that wait: it would be refused too, and so would each one after it.
- Over HTTP each batch has its own connection, and on a slow link most would overtake and be sent
  twice. So the window narrows when that has cost much time, and widens again slowly.
- A flight is resolved when it is the oldest and its outcome is final.
- Permanently refused: its sequence stays unused, so nothing after it can have been appended, nor
  can a late copy be. The later batches go back into the queue, in order, and are sent by a newly
  registered producer, because a late copy must not find its old sequence in use again.
- Outcome unknown: nothing may be sent after it without risking reordering. Everything accepted so
  far fails with OutcomeUnknown; later records are sent by a newly registered producer.
- Sequence taken by a clone of this process: a later batch may have been appended after the clone's.
  All flights are awaited, and only those after the last appended one are sent again.
- The stream is a topic: a node says so only of a batch that it has not stored, and never will. As
  after any refusal, no later one is stored either, so `run` returns them all, to be routed.
- The batch's route is outdated: the same, unless an attempt without a response may be stored.
- With a `prefix`, nothing is sent after a failure: the later batches are refused.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic
from typing import Protocol

import msgspec

from ..errors import (
    CuteError,
    IdempotencyConflict,
    OutcomeUnknown,
    OutOfOrderSequence,
    PartitionRequired,
    Refused,
)
from ..models.streams import Receipt
from ..transport.calls.retry import Attempts, is_retryable, outcome_unknown, refusal_or_unknown
from ..transport.links.progress import UPLOAD_BYTES_MIN
from ..transport.routes import is_outdated_route
from .pending_batch import PendingBatch
from .producer_pool import PRODUCER_LOST, RegisteredProducer
from .stored_failures import without_tracebacks
from .stored_prefix import StoredPrefix, UnsettledBatches
from .unchecked_failures import UncheckedFailures

_LOSSES_MAX = 3
SLOW_UPLOAD_S = 0.4
"""Duration of a large batch's attempt from which its overtaking narrows the window."""
_WIDENING_BATCHES = 16
"""Number of acknowledged batches after which a narrowed window takes one more."""


class SendBatch(Protocol):
    """A function that sends one batch, with retries, and returns its receipt."""

    async def __call__(self, stream: str, body: bytes, attempts: Attempts) -> Receipt: ...


class _InFlightBatch(msgspec.Struct, eq=False):
    batch: PendingBatch
    stamp: tuple[int, int, int]
    started_at: float
    attempts: Attempts
    is_oldest: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    task: asyncio.Task[Receipt | CuteError] | None = None
    is_held: bool = False
    """True while the batch waits to be resent, because it has overtaken an earlier one."""

    def receipt(self) -> Receipt | None:
        """Return the receipt if one has arrived."""
        task = self.task
        if task is None or not task.done() or task.cancelled() or task.exception() is not None:
            return None
        outcome = task.result()
        return None if isinstance(outcome, CuteError) else outcome


class SendWindow:
    """The queued and in-flight batches of one producer. Used on one event loop; the `run` task
    sends the batches and resolves their futures.

    At most `in_flight` batches are in flight. They have consecutive sequences, and are resolved
    oldest first.
    """

    def __init__(
        self,
        stream: str,
        *,
        in_flight: int,
        timeout_s: float,
        compression: str | None,
        append: SendBatch,
        register: Callable[[float], Awaitable[RegisteredProducer]],
        close_open_batch: Callable[[], None],
        on_resolved: Callable[[PendingBatch], None],
        unseen: UncheckedFailures,
    ) -> None:
        self.prefix: StoredPrefix | None = None
        """If set before the first batch, it is kept current, and the first failure is final."""
        self._stream = stream
        self._in_flight = in_flight
        self._width: float = in_flight
        """The present limit of the batches in flight; its fraction counts towards the next one."""
        self._timeout_s = timeout_s
        self._compression = compression
        self._append = append
        self._register = register
        self._close_open_batch = close_open_batch
        self._on_resolved = on_resolved
        self._unseen = unseen
        self._queue: deque[PendingBatch] = deque()
        self._flights: deque[_InFlightBatch] = deque()
        self._producer: RegisteredProducer | None = None
        self._sequence = 0
        self._wake = asyncio.Event()

    @property
    def record_count(self) -> int:
        """Number of records that are not resolved yet. Any thread may read it."""
        batches = [*self._queue, *(flight.batch for flight in [*self._flights])]
        return sum(batch.count for batch in batches)

    @property
    def has_room(self) -> bool:
        """True if one more batch would be sent at once."""
        return len(self._queue) + len(self._flights) < int(self._width)

    @property
    def is_full(self) -> bool:
        """True if `in_flight` batches are unresolved, even if a narrowed window sends fewer."""
        return len(self._queue) + len(self._flights) >= self._in_flight

    def submit(self, batch: PendingBatch) -> None:
        if self.prefix is not None and self.prefix.refusal is not None:
            self.prefix.unsent_count += batch.count
            self._fail(batch, self.prefix.refusal)
            return
        if self.prefix is not None:
            batch.route = self.prefix.route
        self._queue.append(batch)
        self._wake.set()

    async def run(self) -> list[PendingBatch]:
        """Send batches and resolve them until cancelled.

        If a batch has to be routed, return it and the later ones, oldest first.
        """
        try:
            while True:
                self._wake.clear()
                while self._flights and _is_done(self._flights[0]):
                    if self._needs_routing(self._flights[0]):
                        return await self._take_unsent()
                    await self._resolve_oldest()
                await self._fill_window()
                if not (self._flights and _is_done(self._flights[0])):
                    await self._wake.wait()
        except BaseException:
            await self.close()
            raise

    def _needs_routing(self, flight: _InFlightBatch) -> bool:
        """Return whether a finished batch is certainly not stored, and belongs elsewhere."""
        assert flight.task is not None
        outcome = flight.task.result()
        if flight.batch.route is None:
            return isinstance(outcome, PartitionRequired)
        if self.prefix is not None or not isinstance(outcome, Refused):
            return False
        failure = refusal_or_unknown(outcome, unanswered=flight.attempts.unanswered)
        return is_outdated_route(failure)

    async def _take_unsent(self) -> list[PendingBatch]:
        await self._requeue_in_flight()
        if self.prefix is not None:
            self.prefix.is_tracked = False
        unsent = [*self._queue]
        self._queue.clear()
        return unsent

    async def close(self) -> None:
        """Fail all unresolved batches with OutcomeUnknown. `run` must not be running."""
        await self._abandon(OutcomeUnknown("the producer was closed before a response arrived"))

    def detach(self) -> None:
        """Forget the closed producer, which is then freed without the garbage collector."""
        self._close_open_batch = lambda: None
        self._on_resolved = lambda _: None

    async def _fill_window(self) -> None:
        if self._producer is not None and self._producer.is_inherited and not self._flights:
            self._producer = None
        if self._queue and any(flight.is_held for flight in self._flights):
            return
        while self._queue and len(self._flights) < int(self._width):
            if self._producer is None and not await self._register_producer():
                continue
            producer = self._producer
            assert producer is not None
            started_at, batch = monotonic(), self._queue.popleft()
            route_id = None if batch.route is None else batch.route.id
            flight = _InFlightBatch(
                batch,
                (producer.id, producer.epoch, self._sequence),
                started_at,
                Attempts(started_at + self._timeout_s, cluster=producer.cluster, route_id=route_id),
            )
            self._sequence += 1
            self._flights.append(flight)
            self._flights[0].is_oldest.set()
            flight.task = asyncio.create_task(self._send(flight))
            flight.task.add_done_callback(lambda _: self._wake.set())

    async def _register_producer(self) -> bool:
        """Register a new producer and return True. If registration fails, fail the batches that
        were queued before it began and return False.
        """
        started_at = monotonic()
        try:
            self._producer = await self._register(started_at + self._timeout_s)
        except CuteError as error:
            failure = error
        else:
            self._sequence = 0
            return True
        self._fail_waiting(started_at, without_tracebacks(failure))
        return False

    async def _send(self, flight: _InFlightBatch) -> Receipt | CuteError:
        """Return a batch's receipt, or its failure in the form that futures may keep."""
        try:
            return await self._send_with_retries(flight)
        except CuteError as error:
            failure = error
        except asyncio.CancelledError:
            # A cancelled task keeps the traceback, whose frames hold the batch and the task itself.
            return OutcomeUnknown("the request was cancelled before a response arrived")
        return without_tracebacks(failure)

    async def _send_with_retries(self, flight: _InFlightBatch) -> Receipt:
        """Send a batch until its outcome is final. If it arrives ahead of an earlier batch
        (OutOfOrderSequence), resend it once all earlier batches are resolved.
        """
        width = self._width
        packed = await flight.batch.packed_body(self._compression)
        body = packed.with_stamp(flight.stamp)
        while True:
            was_oldest = flight.is_oldest.is_set()
            try:
                return await self._append(self._stream, body, flight.attempts)
            except OutOfOrderSequence:
                if was_oldest:
                    raise
                is_slow = monotonic() - flight.started_at >= SLOW_UPLOAD_S
                if is_slow and len(body) >= UPLOAD_BYTES_MIN:
                    self._width = min(self._width, max(1, width // 2))
                flight.is_held = True
                await flight.is_oldest.wait()
                flight.is_held = False
                flight.attempts.deadline = monotonic() + self._timeout_s

    async def _resolve_oldest(self) -> None:
        flight = self._flights[0]
        assert flight.task is not None
        outcome = flight.task.result()
        if isinstance(outcome, PRODUCER_LOST):
            if _is_sequence_taken(flight, outcome):
                await self._resolve_taken(flight, outcome)
            else:
                await self._resolve_lost(flight, outcome)
        elif isinstance(outcome, Refused):
            failure = refusal_or_unknown(outcome, unanswered=flight.attempts.unanswered)
            if isinstance(failure, OutcomeUnknown):
                await self._abandon(failure)
            else:
                await self._resolve_refused(flight, outcome)
        elif isinstance(outcome, CuteError):
            await self._abandon(outcome_unknown(outcome))
        else:
            self._width = min(self._width + 1 / _WIDENING_BATCHES, self._in_flight)
            self._flights.popleft()
            if self._flights:
                self._flights[0].is_oldest.set()
            if self.prefix is not None:
                self.prefix.count += flight.batch.count
            flight.batch.succeed(outcome)
            self._on_resolved(flight.batch)

    async def _resolve_refused(self, flight: _InFlightBatch, refusal: Refused) -> None:
        self._flights.popleft()
        if self._flights or flight.attempts.unanswered:
            await self._requeue_in_flight()
        else:
            self._sequence = flight.stamp[2]
        self._fail(flight.batch, refusal)
        if is_retryable(refusal):
            # Its timeout is used up. Giving each later batch a full timeout in turn would
            # make a flush last for hours.
            self._fail_waiting(flight.started_at, refusal)

    async def _resolve_lost(self, flight: _InFlightBatch, lost: Refused) -> None:
        """Handle a batch that was refused because the cluster no longer knows its producer.

        Resend the in-flight batches with a new producer, unless an attempt of this batch may have
        been applied or it has been refused this way too often.
        """
        flight.batch.losses += 1
        if flight.attempts.unanswered:
            await self._abandon(outcome_unknown(lost))
        elif flight.batch.losses > _LOSSES_MAX:
            await self._resolve_refused(flight, lost)
        else:
            await self._requeue_in_flight()

    async def _resolve_taken(self, oldest: _InFlightBatch, refusal: Refused) -> None:
        """Handle a batch whose sequence was used by a clone of this process."""
        flights = self._flights
        for flight in flights:
            flight.is_oldest.set()
        await asyncio.wait([flight.task for flight in flights if flight.task is not None])
        if any(flight.attempts.unanswered and flight.receipt() is None for flight in flights):
            await self._abandon(outcome_unknown(refusal))
            return
        appended = [flight for flight in flights if flight.receipt() is not None]
        if not appended:
            await self._resolve_lost(oldest, refusal)
            return
        overtaken = IdempotencyConflict(
            "a clone of this process shares the producer, and later records were appended first: "
            "create the client after the snapshot is restored"
        )
        while appended[-1] in flights:
            flight = flights.popleft()
            if (receipt := flight.receipt()) is None:
                self._fail(flight.batch, overtaken)
            else:
                flight.batch.succeed(receipt)
                self._on_resolved(flight.batch)
        await self._requeue_in_flight()

    async def _requeue_in_flight(self) -> None:
        """Put the batches in flight back into the queue, for another producer to send."""
        flights = await self._cancel_in_flight()
        self._queue.extendleft(flight.batch for flight in reversed(flights))

    async def _abandon(self, failure: OutcomeUnknown) -> None:
        """Fail every accepted batch that has no receipt."""
        if self.prefix is not None and self._flights:
            self.prefix.unsettled = _unsettled(self._flights)
        self._stop_sending(Refused("the record was not sent, since the producer has stopped"))
        self._close_open_batch()
        waiting = [*self._queue]
        self._queue.clear()
        try:
            waiting[:0] = [flight.batch for flight in await self._cancel_in_flight()]
        finally:
            for batch in waiting:
                self._fail(batch, failure)

    async def _cancel_in_flight(self) -> list[_InFlightBatch]:
        """Cancel the in-flight batches and discard the producer; return those without a receipt."""
        flights = list(self._flights)
        self._flights.clear()
        self._producer = None
        tasks = [flight.task for flight in flights if flight.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        grounded = []
        for flight in flights:
            receipt = flight.receipt()
            flight.task = None  # if it was cancelled before its start, it refers to the flight
            if receipt is None:
                grounded.append(flight)
            else:
                flight.batch.succeed(receipt)
                self._on_resolved(flight.batch)
        return grounded

    def _fail_waiting(self, since: float, failure: CuteError) -> None:
        """Fail the queued batches that were closed by the time `since`."""
        while self._queue and self._queue[0].closed_at <= since:
            self._fail(self._queue.popleft(), failure)

    def _fail(self, batch: PendingBatch, failure: CuteError) -> None:
        self._unseen.add(batch.fail(failure), failure)
        self._stop_sending(failure if isinstance(failure, Refused) else Refused(str(failure)))
        self._on_resolved(batch)

    def _stop_sending(self, refusal: Refused) -> None:
        """With a `prefix`, refuse the queued batches and all later ones."""
        if self.prefix is not None and self.prefix.refusal is None:
            self.prefix.refusal = refusal
            self.prefix.unsent_count += sum(batch.count for batch in self._queue)
            while self._queue:
                self._fail(self._queue.popleft(), refusal)


def _unsettled(flights: Sequence[_InFlightBatch]) -> UnsettledBatches:
    counts = tuple(flight.batch.count for flight in flights)
    return UnsettledBatches(flights[0].attempts.cluster, *flights[0].stamp, counts)


def _is_sequence_taken(flight: _InFlightBatch, refusal: Refused) -> bool:
    if isinstance(refusal, OutOfOrderSequence):
        expected = refusal.facts.get("expected")
        return isinstance(expected, int) and expected > flight.stamp[2]
    return isinstance(refusal, IdempotencyConflict)


def _is_done(flight: _InFlightBatch) -> bool:
    return flight.task is not None and flight.task.done()
