"""A pool of registered producers: each single append borrows one for its sequence number.

The cluster appends a batch with a producer's id and sequence once, however often it is sent, so
every append can be retried safely.

- A producer serves one append at a time: its sequences reach the cluster in order.
- It returns to the pool only when the outcome is definite. After an unknown outcome that sequence
  must not be reused, because a late copy of the append could take it: the producer is discarded.
- A refusal does not use up the sequence.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic

import msgspec

from ...common.partitions import stored_name
from ..errors import (
    IdempotencyConflict,
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    Refused,
    SessionLost,
    Throttled,
)
from ..host.forks import current_process_id
from ..models.streams import Receipt
from ..transport.calls.retry import Attempts, refusal_or_unknown
from ..transport.links.lifetime import Lifetime

PRODUCERS_MAX = 64
STREAMS_MAX = 10_000
"""Number of streams after which a producer is discarded, and with it the sequences of deleted ones.
"""
_LOST_MAX = 3
"""Number of new producers that one append tries after the cluster has forgotten its producer."""
_ORDER_S = 0.25
"""Longest wait of an append for the registrations of earlier ones."""

Stamp = tuple[int, int, int]
"""The producer id, epoch and sequence number by which the cluster deduplicates a batch."""

PRODUCER_LOST = (
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    SessionLost,
    IdempotencyConflict,
)
"""Refusals after which a producer is of no more use. The conflict means that a clone of this
process has taken the sequence.
"""


class RegisteredProducer(msgspec.Struct):
    """A producer id and epoch, with the next sequence in each stream."""

    id: int
    epoch: int
    cluster: str | None
    """Id of the cluster that issued `id`. In a different cluster the same id would identify a
    different producer.
    """
    _sequences: dict[str, int] = msgspec.field(default_factory=dict)
    _process: int = msgspec.field(default_factory=current_process_id)

    @property
    def is_inherited(self) -> bool:
        """True in the child of a fork, whose appends could pass for duplicates of the parent's."""
        return self._process != current_process_id()

    @property
    def is_full(self) -> bool:
        return len(self._sequences) >= STREAMS_MAX

    def stamp(self, stream: str) -> Stamp:
        return (self.id, self.epoch, self._sequences.get(stored_name(stream), 0))

    def advance(self, stream: str) -> None:
        stream = stored_name(stream)  # both names share one sequence
        self._sequences[stream] = self._sequences.get(stream, 0) + 1


class ProducerPool:
    """A client's producers. `register` obtains a new one, given its first stream and a deadline.

    Appends on the event loop share `PRODUCERS_MAX` slots. The one append that may start on a
    calling thread needs none, so an interrupt there can lose a producer, but never a slot.
    """

    def __init__(
        self, register: Callable[[str, float], Awaitable[RegisteredProducer]], lifetime: Lifetime
    ) -> None:
        self._register = register
        self._lifetime = lifetime
        self._free_slots = PRODUCERS_MAX
        self._waiting: deque[asyncio.Future[None]] = deque()
        """Appends that wait for a slot. A semaphore would cost a twentieth of an append's time."""
        self._free: list[RegisteredProducer] = []
        self._last_registered: asyncio.Event | None = None
        """The end of the newest registration."""

    async def append(
        self,
        stream: str,
        send: Callable[[Stamp], Awaitable[Receipt]],
        attempts: Attempts,
        *,
        if_offset: int | None = None,
    ) -> Receipt:
        """Borrow an idle producer and call `send` with its id, epoch and next sequence number. Wait
        if all producers are in use.

        `send` records in `attempts` whether an attempt got no response. Raises what `send` raises,
        OutcomeUnknown instead of a refusal if such an attempt may still be applied, Throttled
        if no producer became free in time.
        """
        needs_slot = not self._lifetime.is_off_loop()
        if needs_slot and self._free_slots:
            self._free_slots -= 1
        elif needs_slot:
            await self._wait_for_slot(attempts)
        try:
            losses = 0
            while True:
                producer = self._take_idle_producer()
                if producer is None:
                    producer = await self._register_in_order(stream, attempts)
                attempts.cluster = producer.cluster
                try:
                    receipt = await send(producer.stamp(stream))
                except Refused as refusal:
                    if attempts.unanswered:
                        raise refusal_or_unknown(
                            refusal, unanswered=True, if_offset=if_offset
                        ) from None
                    if not isinstance(refusal, PRODUCER_LOST):
                        self._free.append(producer)
                        raise
                    # The idle ones are probably lost too: expired, or of a replaced cluster.
                    self.discard_idle()
                    if (losses := losses + 1) > _LOST_MAX:
                        raise
                else:
                    producer.advance(stream)
                    if not producer.is_full:
                        self._free.append(producer)
                    return receipt
        finally:
            if needs_slot:
                self._release_slot()

    def discard_idle(self) -> None:
        self._free.clear()

    async def _register_in_order(self, stream: str, attempts: Attempts) -> RegisteredProducer:
        """Register a producer, and wait briefly for earlier appends that are registering theirs."""
        await self._lifetime.switch_to_loop()
        earlier = self._last_registered
        registered = self._last_registered = asyncio.Event()
        try:
            producer = await self._register(stream, attempts.deadline)
            if earlier is not None and not earlier.is_set():
                wait_s = min(_ORDER_S, attempts.remaining_s(monotonic()) / 2)
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await earlier.wait()
            return producer
        finally:
            registered.set()

    async def _wait_for_slot(self, attempts: Attempts) -> None:
        granted = self._lifetime.check_loop().create_future()
        self._waiting.append(granted)
        try:
            async with asyncio.timeout(attempts.remaining_s(monotonic())):
                await granted
        except (TimeoutError, asyncio.CancelledError) as error:
            if not granted.cancelled():
                self._release_slot()
            if isinstance(error, TimeoutError):
                raise Throttled("timed out: this client has too many appends in flight") from None
            raise

    def _release_slot(self) -> None:
        """Pass a slot to the append that has waited longest, or else free it."""
        while self._waiting:
            if not (granted := self._waiting.popleft()).cancelled():
                granted.set_result(None)
                return
        self._free_slots += 1

    def _take_idle_producer(self) -> RegisteredProducer | None:
        try:
            producer = self._free.pop()  # in one step: a calling thread takes from it too
        except IndexError:
            return None
        return None if producer.is_inherited else producer
