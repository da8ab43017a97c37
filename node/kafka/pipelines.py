"""Tracking of producers' in-flight and refused batches, so that none overtakes another.

A client sends up to five batches to a partition without waiting. One of them may be refused, time
out in the queue, or still be on its way to a former leader. The next then has a gap in its
sequence, and neither result of the state machine (`producers.py`) is safe. Where it accepts gaps,
the earlier batch can never be stored, and librdkafka reports it as delivered. Elsewhere its error
makes librdkafka take a new epoch, and repeat batches that are stored.

So a batch with a gap is refused once, with a retriable error. A client retries its oldest batch
first: if the gap returns, the client has skipped those sequences, and the state machine decides.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final, NamedTuple

from ...replication.errors import OutOfOrderSequence
from ...replication.model.kafka_ids import KAFKA_SEQUENCES, SequenceGap, is_later
from ...storage.batches.kafka import KafkaBatch
from .protocol.errors import NOT_LEADER, REQUEST_TIMED_OUT, Refusal

PIPELINES_MAX: Final = 100_000
"""Maximum number of (producer, stream) pairs tracked; the oldest is evicted first.

An eviction can cost a batch another retry, but never admits a gap.
"""
_FOLLOWS_REFUSED: Final = "an earlier batch must be retried first"


class GapRefusal(Refusal):
    """The retriable refusal of a batch that may have overtaken another."""


@dataclass(slots=True)
class SentBatch:
    """An in-flight or refused batch of an idempotent or transactional producer."""

    pipeline: int
    """Hash of the producer id and the stream name; hashed because the name may be of any length."""
    sequence: int
    next_stamp: tuple[int, int]
    """Producer epoch and base sequence that the next batch is expected to have."""
    is_taken: asyncio.Future[bool]
    predecessor: asyncio.Future[bool] | None = None
    """`is_taken` of the batch directly before this one, unless that was already accepted."""
    predecessor_sequence: int = 0
    gap: SequenceGap | None = None
    """The gap between the applied state and this batch, when it was last checked."""

    @property
    def follows_in_flight(self) -> bool:
        return self.predecessor is not None and not self.predecessor.done()

    @property
    def follows_unaccepted(self) -> bool:
        predecessor = self.predecessor
        return predecessor is not None and not (predecessor.done() and predecessor.result())


class _RefusedRange(NamedTuple):
    """The first and last base sequences that were refused because of one gap."""

    gap: SequenceGap
    first: int
    last: int

    def including(self, sequence: int) -> _RefusedRange:
        if is_later(self.first, sequence):
            return self._replace(first=sequence)
        return self._replace(last=sequence) if is_later(sequence, self.last) else self


class Pipelines:
    """For each producer and stream, the newest batch unless it was accepted, and refused gaps."""

    def __init__(self) -> None:
        self._newest: dict[int, SentBatch] = {}
        self._refused: dict[int, _RefusedRange] = {}

    def track(self, stream: str, batch: KafkaBatch) -> SentBatch:
        """Track a batch until `resolve`.

        A retried batch has no predecessor: its client may have abandoned the previous one.
        """
        pipeline = hash((batch.producer_id, stream))
        epoch, sequence = batch.producer_epoch, batch.base_sequence
        before = self._newest.pop(pipeline, None)
        if len(self._newest) >= PIPELINES_MAX:
            del self._newest[next(iter(self._newest))]
        next_stamp = epoch, (sequence + batch.count) % KAFKA_SEQUENCES
        is_taken = asyncio.get_running_loop().create_future()
        sent = self._newest[pipeline] = SentBatch(pipeline, sequence, next_stamp, is_taken)
        if before is not None and before.next_stamp == (epoch, sequence):
            sent.predecessor = before.is_taken
            sent.predecessor_sequence = before.sequence
        return sent

    def check(self, sent: SentBatch) -> None:
        """Raise GapRefusal if the batch may be overtaking another."""
        gap = sent.gap
        if gap is None:
            # After the wrap, a batch of an unknown producer looks like its first.
            if sent.sequence == 0 and sent.follows_unaccepted:
                raise GapRefusal(REQUEST_TIMED_OUT, _FOLLOWS_REFUSED)
            return
        if sent.follows_in_flight and not gap.is_allowed:
            return  # if its predecessor fails, the state machine refuses it
        if sent.follows_unaccepted:
            self.record_refusal(sent)
            raise GapRefusal(REQUEST_TIMED_OUT, _FOLLOWS_REFUSED)
        if not self._is_retry(sent):
            self.record_refusal(sent)
            detail = f"sequence {sent.sequence} may have overtaken an earlier batch: retry in order"
            raise GapRefusal(NOT_LEADER, detail)

    def _is_retry(self, sent: SentBatch) -> bool:
        refused = self._refused.get(sent.pipeline)
        if refused is None or refused.gap != sent.gap:
            return False
        return sent.sequence == refused.gap.expected or refused.including(sent.sequence) == refused

    def record_refusal(self, sent: SentBatch) -> None:
        """Record that the batch was refused for its gap, if any, so that its retry may pass."""
        if sent.gap is None:
            return
        refused = self._refused.pop(sent.pipeline, None)
        if refused is None or refused.gap != sent.gap:
            refused = _RefusedRange(sent.gap, sent.sequence, sent.sequence)
        if sent.follows_unaccepted:
            refused = refused.including(sent.predecessor_sequence)
        if len(self._refused) >= PIPELINES_MAX:
            del self._refused[next(iter(self._refused))]
        self._refused[sent.pipeline] = refused.including(sent.sequence)

    def translate_error(self, sent: SentBatch, error: Exception) -> Exception:
        """Return a retriable error in place of one that only a failed predecessor has caused."""
        if isinstance(error, OutOfOrderSequence) and sent.follows_unaccepted:
            self.record_refusal(sent)
            return GapRefusal(REQUEST_TIMED_OUT, _FOLLOWS_REFUSED)
        return error

    def resolve(self, sent: SentBatch, *, is_taken: bool) -> None:
        sent.is_taken.set_result(is_taken)
        if is_taken and self._newest.get(sent.pipeline) is sent:
            del self._newest[sent.pipeline]
            self._refused.pop(sent.pipeline, None)
