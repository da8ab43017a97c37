"""A transactional Kafka producer that replicates each write separately.

Each transaction also commits an offset, as a member of a group that occasionally rebalances. Some
transactions have a write refused, time out, or abort. Most are large enough to use staging streams,
and some also write to streams that are compacted, trimmed or deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, TypeAlias

from cute_logger.replication.errors import TransactionEnded
from cute_logger.replication.model.group_metadata import Committer, GroupMetadata, MemberRow
from cute_logger.replication.model.types import TransactionReceipt
from cute_logger.replication.state.commands import (
    Command,
    CommitOffset,
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    PutGroup,
    RefuseParts,
    RegisterProducer,
)
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.record import Record

from ..checks.history import History, Operation, Outcome
from ..checks.kafka_model import TRANSACTION_MS, receipts_by_batch
from ..cluster import Cluster
from ..world.node import SimNode
from .callers import (
    AGAIN_SHARE,
    KEYED_STREAM,
    PASSING_STREAMS,
    SHARED_STREAMS,
    Caller,
    Then,
    build_append,
    is_decided,
)
from .kafka_bodies import kafka_body
from .keyed_appenders import KEY_LASTS_S, KEYS
from .transactors import transactional_operation

GROUP = "copiers"
MISHAP_SHARE = 0.1
"""The probability, per transaction, of each mishap: a rebalance, a refused write, an abort.

A timeout is a quarter as likely.
"""

Make: TypeAlias = Callable[[int], Command]
"""A function that builds a command from the wall time in ms."""


class Copier(Caller):
    """A Kafka producer that runs one transaction at a time, with one command per write.

    It owns its id, epoch and sequences, and records its appends in the history.
    """

    def __init__(self, world: Cluster, rng: Random, history: History) -> None:
        super().__init__(world, rng)
        self._history = history
        self._holder = (0, 0)
        self._sequences = Counter[str]()
        self._generation = 0
        self._operations: list[Operation] = []
        self._sent: list[Operation] = []
        """The current transaction's appends: first those that `History` tracks, then the others."""

    def begin(self) -> None:
        if not self.world.is_healing:
            self._send(
                lambda now: RegisterProducer("copier", now, transaction_ms=TRANSACTION_MS),
                self._on_registered,
            )

    def _on_registered(self, holder: Any) -> None:
        self._holder, self._sequences = holder, Counter()
        self._send(self._rebalance_factory(), lambda _: self._next_transaction())

    def _send(self, make: Make, then: Then) -> None:
        """Retry a command until its outcome is certain; sometimes resend it after success."""

        def command(node: SimNode) -> Command:
            return make(node.wall_ms())

        def on_outcome(outcome: Any) -> None:
            is_unsure = isinstance(outcome, Exception) and not is_decided(outcome)
            if is_unsure or (outcome is None and self.rng.random() < AGAIN_SHARE):
                self.call_later(self.rng.uniform(0.01, 0.1), partial(self._send, make, then))
            else:
                then(outcome)

        if not self.world.is_healing:
            self.call(command, on_outcome)

    def _rebalance_factory(self) -> Make:
        self._generation += 1
        member = f"member-{self._generation // 2}"
        rows = {member: MemberRow(member, None, "", "", 1, 1, {"range": b""})}
        return partial(PutGroup, GROUP, GroupMetadata(self._generation, members=rows), None)

    def _next_transaction(self) -> None:
        rng, holder = self.rng, self._holder
        self._operations = [
            transactional_operation(self.world, rng, self._history)
            for _ in range(rng.choice((1, 2, 3, 6, 12)))
        ]
        others = [self._keyed_operation() for _ in range(rng.choice((0, 0, 4)))]
        self._sent = [*self._operations, *others]
        steps = list(map(self._batch_factory, self._sent))
        member = Committer(f"member-{self._generation // 2}", None, self._generation)
        offset, stream = len(self._history.operations), rng.choice(SHARED_STREAMS)
        commit = CommitOffset(GROUP, stream, offset, None, 0, may_be_ahead=True, committer=member)
        steps.append(partial(HoldOffsets, holder, [commit]))
        if rng.random() < MISHAP_SHARE:
            steps.insert(rng.randrange(len(steps) + 1), self._rebalance_factory())
        if rng.random() < MISHAP_SHARE:
            refusal = partial(RefuseParts, holder, [(stream, -1)], (3, ""), rng.random() < 0.5)
            steps.insert(rng.randrange(len(steps) + 1), refusal)
        steps.insert(0, partial(HoldOffsets, holder, []))  # the begin, as a leader may log it
        self.call_later(
            rng.expovariate(1 / self.world.mode.think_s), partial(self._next_step, steps, None)
        )

    def _keyed_operation(self) -> Operation:
        """Return a keyed append that `History` does not track, as its records may be removed."""
        rng, now = self.rng, self.world.scheduler.now
        values = [rng.randbytes(60) for _ in range(2)]
        keys = [b"key %d" % (int(now / KEY_LASTS_S) + rng.randrange(KEYS)) for _ in values]
        body = kafka_body([*map(Record, values, keys, ({}, {}), (1, 1), strict=False)])
        stream = rng.choice((KEYED_STREAM, KEYED_STREAM, *PASSING_STREAMS))
        return Operation(-1, stream, values, body, now)

    def _batch_factory(self, operation: Operation) -> Make:
        holder, sequence = self._holder, self._sequences[operation.stream]
        self._sequences[operation.stream] += len(operation.values)
        return lambda now: HoldBatch(
            holder, sequence, build_append(operation, now, CODEC_KAFKA), now
        )

    def _next_step(self, steps: list[Make], outcome: Any) -> None:
        if outcome is not None or (not steps and self.rng.random() < MISHAP_SHARE):
            self._abort()
        elif steps:
            self._send(steps[0], partial(self._next_step, steps[1:]))
        else:
            is_silent = self.rng.random() < MISHAP_SHARE / 4
            commit = partial(EndTransaction, self._holder, True, False)
            pause_s = 1.2 * TRANSACTION_MS / 1000 if is_silent else 0
            self.call_later(pause_s, partial(self._send, commit, self._on_committed))

    def _on_committed(self, outcome: Any) -> None:
        if isinstance(outcome, TransactionReceipt):
            sent = [(each.stream, len(each.values)) for each in self._sent]
            receipts = receipts_by_batch(outcome, sent).appends
            for operation, receipt in zip(self._operations, receipts, strict=False):
                operation.receipt = receipt
                self.world.checks.on_acknowledged(receipt)
        if isinstance(outcome, TransactionReceipt | None):
            self._record_outcome(Outcome.ACKED)
            self._next_transaction()
        else:
            self._abort()

    def _abort(self) -> None:
        def on_aborted(outcome: Any) -> None:
            if isinstance(outcome, TransactionEnded):
                self.world.checks.violate("a transaction ends twice", repr(outcome))
            self._record_outcome(Outcome.REFUSED)
            self._send(self._rebalance_factory(), lambda _: self._next_transaction())

        self._send(partial(EndTransaction, self._holder, False, True), on_aborted)

    def _record_outcome(self, outcome: Outcome) -> None:
        for operation in self._operations:
            operation.outcome, operation.ended_at = outcome, self.world.scheduler.now
        numbers = [operation.number for operation in self._operations]
        self.world.trace.add(f"Kafka's held transaction of appends {numbers}: {outcome.value}")
