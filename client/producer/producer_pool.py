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
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from time import monotonic

from ..errors import (
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    Refused,
    SessionLost,
    Throttled,
)
from ..models.streams import Receipt
from ..transport.retry import Attempts, settled

PRODUCERS_MAX = 64
_LOST_MAX = 3
"""Number of new producers that one append tries after the cluster has forgotten its producer."""

Stamp = tuple[int, int, int]
"""The producer id, epoch and sequence number by which the cluster deduplicates a batch."""

PRODUCER_LOST = (OutOfOrderSequence, ProducerExpired, ProducerFenced, SessionLost)


@dataclass(slots=True)
class RegisteredProducer:
    """A producer id and epoch, with the next sequence in each stream."""

    id: int
    epoch: int
    cluster: str | None
    """Id of the cluster that issued `id`. In a different cluster the same id would identify a
    different producer.
    """
    _sequences: dict[str, int] = field(default_factory=dict)

    def stamp(self, stream: str) -> Stamp:
        return (self.id, self.epoch, self._sequences.get(stream, 0))

    def advance(self, stream: str) -> None:
        self._sequences[stream] = self._sequences.get(stream, 0) + 1


class ProducerPool:
    """A client's producers, used on one event loop. `register` obtains a new one by a deadline."""

    def __init__(self, register: Callable[[float], Awaitable[RegisteredProducer]]) -> None:
        self._register = register
        self._slots = asyncio.Semaphore(PRODUCERS_MAX)
        self._free: list[RegisteredProducer] = []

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
        if self._slots.locked():
            await self._wait_for_slot(attempts)
        else:
            await self._slots.acquire()  # at once: no timer is needed
        try:
            for lost in range(_LOST_MAX + 1):
                producer = await self._take(attempts)
                try:
                    return await self._append_on(producer, stream, send, attempts, if_offset)
                except PRODUCER_LOST:
                    # The idle ones are probably lost too: expired, or of a replaced cluster.
                    self._free.clear()
                    if lost == _LOST_MAX:
                        raise
            raise AssertionError("unreachable")
        finally:
            self._slots.release()

    async def _wait_for_slot(self, attempts: Attempts) -> None:
        try:
            # Not wait_for: Python 3.11's swallows a cancellation that comes with the result.
            async with asyncio.timeout(attempts.remaining_s(monotonic())):
                await self._slots.acquire()
        except TimeoutError:
            raise Throttled("timed out: this client has too many appends in flight") from None

    async def _append_on(
        self,
        producer: RegisteredProducer,
        stream: str,
        send: Callable[[Stamp], Awaitable[Receipt]],
        attempts: Attempts,
        if_offset: int | None,
    ) -> Receipt:
        is_reusable = False
        attempts.cluster = producer.cluster
        try:
            receipt = await send(producer.stamp(stream))
            producer.advance(stream)
            is_reusable = True
            return receipt
        except Refused as refusal:
            is_reusable = not attempts.unanswered and not isinstance(refusal, PRODUCER_LOST)
            unanswered = attempts.unanswered
            raise settled(refusal, unanswered=unanswered, if_offset=if_offset) from None
        finally:
            if is_reusable:
                self._free.append(producer)

    async def _take(self, attempts: Attempts) -> RegisteredProducer:
        if self._free:
            return self._free.pop()
        return await self._register(attempts.deadline)
