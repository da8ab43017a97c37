"""Tracking of idempotent producers' in-flight and refused batches, to prevent reordering.

A client sends up to five batches to a partition without waiting. If one is refused, its sequence is
missing, and the state machine refuses the next too. But where the state machine accepts any
sequence (`producers.py`), it would accept the next batch and permanently refuse the retry of the
first. In that case the next batch has to wait.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from ...replication.errors import Throttled
from ...replication.model.kafka_ids import KAFKA_SEQUENCES
from ...storage.batches.kafka import KafkaBatch

PIPELINES_MAX: Final = 100_000
"""Maximum number of (producer, stream) pairs tracked; the oldest is evicted first."""


class SentBatch(NamedTuple):
    """An in-flight or refused batch of an idempotent producer."""

    pipeline: int
    """Hash of the producer id and the stream name; hashed because the name may be of any length."""
    next_stamp: tuple[int, int]
    """Producer epoch and base sequence that the next batch is expected to have."""
    is_taken: asyncio.Future[bool]

    async def wait_accepted(self, timeout_s: float) -> None:
        """Wait for the batch's result. Raises Throttled if it is refused or the wait times out."""
        done, _ = await asyncio.wait([self.is_taken], timeout=timeout_s)
        if not (done and self.is_taken.result()):
            raise Throttled("an earlier batch must be retried first")


class Pipelines:
    def __init__(self) -> None:
        self._newest: dict[int, SentBatch] = {}

    def track(self, stream: str, batch: KafkaBatch) -> tuple[SentBatch, SentBatch | None]:
        """Track a batch; return its entry, and the preceding batch's unless that was accepted.

        A retried batch has no predecessor: its client may have abandoned the previous one.
        """
        pipeline, epoch = hash((batch.producer_id, stream)), batch.producer_epoch
        before = self._newest.pop(pipeline, None)
        if len(self._newest) >= PIPELINES_MAX:
            del self._newest[next(iter(self._newest))]
        next_stamp = epoch, (batch.base_sequence + batch.count) % KAFKA_SEQUENCES
        is_taken = asyncio.get_running_loop().create_future()
        sent = self._newest[pipeline] = SentBatch(pipeline, next_stamp, is_taken)
        follows = before is not None and before.next_stamp == (epoch, batch.base_sequence)
        return sent, before if follows else None

    def resolve(self, sent: SentBatch, *, is_taken: bool) -> None:
        sent.is_taken.set_result(is_taken)
        if is_taken and self._newest.get(sent.pipeline) is sent:
            del self._newest[sent.pipeline]
