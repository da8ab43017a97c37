"""A transactional Kafka producer: its transactions appear whole and once, or not at all.

It proposes the commands of feature level 5, which apply still meets in old logs and archives: the
begin of a transaction, and its records at the end.
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any, TypeAlias

from cute_logger.replication.errors import ProducerFenced, TransactionEnded
from cute_logger.replication.model.types import TransactionReceipt
from cute_logger.replication.state.commands import (
    Command,
    MarkTransaction,
    RegisterProducer,
    Transact,
)
from cute_logger.replication.state.transaction_state import TransactionState
from cute_logger.replication.state.transactions import transaction_digest
from cute_logger.storage.batches.codec import CODEC_KAFKA
from cute_logger.storage.batches.record import Record

from ..checks.history import History, Operation, Outcome
from ..cluster import Cluster
from ..world.node import SimNode
from .callers import AGAIN_SHARE, SHARED_STREAMS, Caller, build_append, is_decided
from .kafka_bodies import kafka_body

FENCED_SHARE = 0.1
"""The share of transactions in which another process takes over the producer's name."""

Holder: TypeAlias = tuple[int, int]


class Transactor(Caller):
    def __init__(self, world: Cluster, rng: Random, history: History) -> None:
        super().__init__(world, rng)
        self._history = history
        self._holder: Holder = (0, 0)

    def begin(self) -> None:
        if not self.world.is_healing:
            self.call(_register_command, self._on_registered)

    def _on_registered(self, outcome: Any) -> None:
        if isinstance(outcome, tuple):
            self._holder = outcome
            self._schedule_next()
        else:
            self.call_later(0.1, self.begin)

    def _schedule_next(self) -> None:
        think_s = self.rng.expovariate(1 / self.world.mode.think_s)
        self.call_later(think_s, partial(self._mark_transaction, True, self._on_opened))

    def _mark_transaction(self, is_open: bool, then: Any) -> None:
        if not self.world.is_healing:
            holder = self._holder
            self.call(lambda node: MarkTransaction(holder, is_open, node.wall_ms()), then)

    def _on_opened(self, outcome: Any) -> None:
        if outcome is None:
            operations = [
                transactional_operation(self.world, self.rng, self._history)
                for _ in range(self.rng.choice((1, 2, 3)))
            ]
            if self.rng.random() < FENCED_SHARE:
                self.call(_register_command, partial(self._on_taken_over, operations))
            else:
                self._commit(operations, self._holder)
        elif isinstance(outcome, TransactionEnded):  # it was opened, and the response was lost
            self._mark_transaction(False, lambda _: self._schedule_next())
        else:
            self.begin()

    def _on_taken_over(self, operations: list[Operation], outcome: Any) -> None:
        former = self._holder
        if isinstance(outcome, tuple):
            self._holder = outcome
        self._commit(operations, former)

    def _commit(self, operations: list[Operation], holder: Holder) -> None:
        for operation in operations:
            operation.attempts += 1
        self.call(
            partial(_commit_command, operations, holder),
            partial(self._on_outcome, operations, holder),
        )

    def _on_outcome(self, operations: list[Operation], holder: Holder, outcome: Any) -> None:
        """Handle a commit's outcome; resolve an unknown one by committing again or aborting."""
        if isinstance(outcome, TransactionReceipt):
            for operation, receipt in zip(operations, outcome.appends, strict=True):
                operation.receipt = receipt
                self.world.checks.on_acknowledged(receipt)
            if self.rng.random() < AGAIN_SHARE:
                self._commit(operations, holder)
            else:
                self._record_outcome(operations, Outcome.ACKED)
        elif isinstance(outcome, TransactionEnded):
            self._record_outcome(operations, _implied_outcome(outcome))
        elif isinstance(outcome, ProducerFenced):
            is_first = operations[0].attempts == 1
            self._record_outcome(operations, Outcome.REFUSED if is_first else Outcome.UNKNOWN)
        elif is_decided(outcome) or self.rng.random() < 0.5:
            self._give_up(operations, holder)
        elif not self.world.is_healing:
            self.call_later(self.rng.uniform(0.01, 0.1), partial(self._commit, operations, holder))

    def _give_up(self, operations: list[Operation], holder: Holder) -> None:
        def on_outcome(outcome: Any) -> None:
            if outcome is None:
                self._record_outcome(operations, Outcome.REFUSED)
            elif isinstance(outcome, TransactionEnded):
                self._record_outcome(operations, _implied_outcome(outcome))
            elif is_decided(outcome):
                self._record_outcome(operations, Outcome.UNKNOWN)
            elif not self.world.is_healing:
                self.call_later(0.05, partial(self._give_up, operations, holder))

        self.call(lambda node: MarkTransaction(holder, False, node.wall_ms()), on_outcome)

    def _record_outcome(self, operations: list[Operation], outcome: Outcome) -> None:
        for operation in operations:
            operation.outcome, operation.ended_at = outcome, self.world.scheduler.now
        numbers = [operation.number for operation in operations]
        self.world.trace.add(f"Kafka's transaction of appends {numbers}: {outcome.value}")
        self._schedule_next()


def transactional_operation(world: Cluster, rng: Random, history: History) -> Operation:
    """Add an append of a Kafka batch to the history, and return it."""
    number = len(history.operations)
    values = [b"%d.%d in a transaction" % (number, each) for each in range(2)]
    body = kafka_body([Record(value) for value in values])
    operation = Operation(number, rng.choice(SHARED_STREAMS), values, body, world.scheduler.now)
    history.operations.append(operation)
    return operation


def _register_command(node: SimNode) -> Command:
    return RegisterProducer("till", node.wall_ms())


def _commit_command(operations: list[Operation], holder: Holder, node: SimNode) -> Command:
    wall_ms = node.wall_ms()
    appends = [build_append(operation, wall_ms, CODEC_KAFKA) for operation in operations]
    digest = transaction_digest(appends, [])
    return Transact(appends, [], None, digest, wall_ms, producer=holder)


def _implied_outcome(ended: TransactionEnded) -> Outcome:
    """Return the outcome that a TransactionEnded error implies: acknowledged if it committed."""
    is_committed = ended.facts["state"] == TransactionState.COMMITTED.name
    return Outcome.ACKED if is_committed else Outcome.REFUSED
