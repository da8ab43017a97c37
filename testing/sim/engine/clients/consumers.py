"""Consumers: they take leases, commit offsets, and write their output in the same transaction.

Some are slow, some never release their lease, and now and then an old commit arrives late.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from cute_logger.replication.errors import OutcomeUnknown, Refused
from cute_logger.replication.model.types import CommitReceipt, LeaseGrant, TransactionReceipt
from cute_logger.replication.state.commands import (
    AcquireLease,
    Command,
    CommitOffset,
    DeleteGroup,
    ReleaseLease,
    Transact,
)
from cute_logger.replication.state.transactions import transaction_digest
from cute_logger.storage.batches.record import Record, encode_records

from ..checks.history import History, Operation, Outcome
from ..cluster import Cluster
from ..world.node import SimNode
from .callers import AGAIN_SHARE, PASSING_STREAMS, SHARED_STREAMS, Caller, build_append, is_decided

GROUPS = ("g", "h")
TTLS_MS = (100, 500, 5_000)
LATE_SHARE = 0.1
"""The share of commits that resend an earlier offset, like a delayed request."""


@dataclass(slots=True)
class Work:
    """A consumer's progress under one lease."""

    group: str
    stream: str
    lease: int
    ttl_ms: int
    offset: int
    """The committed offset, as far as the consumer knows."""
    left: int
    """The number of commits or transactions still to make under this lease."""
    committed: list[int] = field(default_factory=list)


@dataclass(slots=True)
class RetriedTransaction:
    """A transaction with all its retries."""

    operations: list[Operation]
    work: Work
    offset: int
    key: str | None
    receipt: TransactionReceipt | None = None


class Consumer(Caller):
    """A group member that takes leases, commits offsets and writes transactions.

    It checks its acknowledged commits, and random nodes' groups, against the group model.
    """

    def __init__(self, world: Cluster, rng: Random, history: History, number: int) -> None:
        super().__init__(world, rng)
        self._history = history
        self._member = f"m{number}"
        self._transactions = 0
        self._read: dict[str, int | None] = {}

    def begin(self) -> None:
        """Pause, then take a lease, commit without one, or delete a group."""
        if self.world.is_healing:
            return
        self._check_groups()
        pause_s = self.rng.expovariate(1 / self.world.mode.think_s)
        (step,) = self.rng.choices(
            (self._acquire, self._commit_without_lease, self._delete_group), (12, 4, 1)
        )
        self.call_later(pause_s, step)

    def _check_groups(self) -> None:
        """Check a random node's groups against the model."""
        node = self.world.nodes[self.rng.choice(self.world.node_ids)]
        if node.process is not None:
            machine = node.process.recovered.machine
            self.world.checks.groups.check_node(node.id, machine.applied_index, machine.groups)

    def _pick_group_and_stream(self) -> tuple[str, str]:
        streams = (*SHARED_STREAMS, *PASSING_STREAMS[:1])
        return self.rng.choice(GROUPS), self.rng.choice(streams)

    def _commit_without_lease(self) -> None:
        group, stream = self._pick_group_and_stream()
        offset = self.rng.randint(0, self.world.checks.acked_ends.get(stream, 0))
        make = partial(
            self._commit_command,
            group,
            stream,
            offset,
            None,
            stream_id=self._last_read_stream_id(stream),
        )
        self._retry_until_decided(make, self._on_committed)

    def _last_read_stream_id(self, stream: str) -> int | None:
        """Return the id of the stream that this client last read under that name, if any."""
        node = self.world.nodes[self.rng.choice(self.world.node_ids)]
        if node.process is not None and self.rng.random() < 0.3:
            found = node.process.recovered.machine.streams.get(stream)
            self._read[stream] = found.id if found is not None else None
        return self._read.get(stream)

    def _on_committed(self, outcome: Any) -> None:
        self._check_commit(outcome)
        self.begin()

    def _delete_group(self) -> None:
        name = self.rng.choice(GROUPS)
        self.call(lambda node: DeleteGroup(name, node.wall_ms()), lambda outcome: self.begin())

    def _acquire(self) -> None:
        group, stream = self._pick_group_and_stream()
        ttl_ms = self.rng.choice(TTLS_MS)

        def make_command(node: SimNode) -> Command:
            return AcquireLease(group, stream, self._member, ttl_ms, node.wall_ms())

        def on_granted(outcome: Any) -> None:
            if not isinstance(outcome, LeaseGrant):
                self.begin()
                return
            self.world.checks.record_committed(outcome.index, outcome.term)
            left = self.rng.randint(1, 6)
            self._resume(Work(group, stream, outcome.lease, ttl_ms, outcome.offset or 0, left))

        self.call(make_command, on_granted)

    def _resume(self, work: Work) -> None:
        """Pause a little, or until the lease has expired; then take the next step."""
        if self.world.is_healing:
            return
        if not work.left:
            self._release(work)
            return
        work.left -= 1
        pauses_s = (0.0, 0.05, 0.3, 1.2 * work.ttl_ms / 1000)
        (pause_s,) = self.rng.choices(pauses_s, (3, 3, 2, 1))
        transacts = work.stream in SHARED_STREAMS and self.rng.random() < 0.4
        self.call_later(pause_s, partial(self._transact if transacts else self._step, work))

    def _step(self, work: Work) -> None:
        offset = self._next_offset(work)
        if work.committed and self.rng.random() < LATE_SHARE:
            offset = self.rng.choice(work.committed)
        make = partial(self._commit_command, work.group, work.stream, offset, work.lease)
        self._retry_until_decided(make, partial(self._on_step, work))

    def _next_offset(self, work: Work) -> int:
        end = self.world.checks.acked_ends.get(work.stream, 0)
        return max(work.offset, min(work.offset + self.rng.randint(0, 3), end))

    def _on_step(self, work: Work, outcome: Any) -> None:
        if isinstance(outcome, CommitReceipt):
            self._check_commit(outcome)
            work.offset = max(work.offset, outcome.offset)
            work.committed.append(outcome.offset)
            self._resume(work)
        else:
            self.begin()

    def _release(self, work: Work) -> None:
        """Release the lease, or sometimes abandon it without releasing it."""
        if self.rng.random() < 0.4:
            self.begin()
            return

        def make_command(node: SimNode) -> Command:
            return ReleaseLease(work.group, work.stream, work.lease, None, node.wall_ms())

        self.call(make_command, lambda outcome: self.begin())

    def _commit_command(
        self,
        group: str,
        stream: str,
        offset: int,
        lease: int | None,
        node: SimNode,
        *,
        stream_id: int | None = None,
    ) -> CommitOffset:
        return CommitOffset(group, stream, offset, lease, node.wall_ms(), stream_id)

    def _check_commit(self, outcome: Any) -> None:
        """Check that an acknowledged commit is in the log."""
        if not isinstance(outcome, CommitReceipt):
            return
        checks = self.world.checks
        commit_key = (outcome.index, outcome.group, outcome.stream, outcome.offset)
        if commit_key not in checks.groups.committed:
            checks.violate("acknowledged but lost", f"{self._member}: {outcome}")
        checks.record_committed(outcome.index, outcome.term)

    def _retry_until_decided(
        self, make: Callable[[SimNode], Command], then: Callable[..., None]
    ) -> None:
        """Retry an idempotent command until its outcome is certain, then pass that to `then`."""

        def on_outcome(outcome: Any) -> None:
            if not isinstance(outcome, (Refused, OutcomeUnknown)) or is_decided(outcome):
                then(outcome)
            elif self.world.is_healing:
                return
            else:
                again = partial(self._retry_until_decided, make, then)
                self.call_later(self.rng.uniform(0.01, 0.1), again)

        self.call(make, on_outcome)

    def _transact(self, work: Work) -> None:
        self._transactions += 1
        operations = [self._new_operation() for _ in range(self.rng.choice((1, 2)))]
        key = f"{self._member} {self._transactions}" if self.rng.random() < 0.75 else None
        self._attempt(RetriedTransaction(operations, work, self._next_offset(work), key))

    def _new_operation(self) -> Operation:
        number = len(self._history.operations)
        stream = self.rng.choice(SHARED_STREAMS)
        filler = self.rng.randbytes(self.rng.choice((10, 300)))
        values = [b"%d.%d %b" % (number, each, filler) for each in range(self.rng.choice((1, 2)))]
        body = encode_records([Record(value) for value in values])
        operation = Operation(number, stream, values, body, self.world.scheduler.now)
        if self.rng.random() < 0.2:
            operation.if_offset = self.world.checks.acked_ends.get(stream, 0)
        self._history.operations.append(operation)
        return operation

    def _attempt(self, whole: RetriedTransaction) -> None:
        self.call(partial(self._build_command, whole), partial(self._on_outcome, whole))

    def _build_command(self, whole: RetriedTransaction, node: SimNode) -> Transact:
        wall_ms, work = node.wall_ms(), whole.work
        appends = [build_append(operation, wall_ms) for operation in whole.operations]
        commits = [CommitOffset(work.group, work.stream, whole.offset, work.lease, wall_ms)]
        digest = transaction_digest(appends, commits)
        return Transact(appends, commits, whole.key, digest, wall_ms)

    def _on_outcome(self, whole: RetriedTransaction, outcome: Any) -> None:
        if isinstance(outcome, TransactionReceipt):
            self._on_transacted(whole, outcome)
            if whole.key is not None and self.rng.random() < AGAIN_SHARE:
                self.call_later(self.rng.uniform(0.0, 1.0), partial(self._attempt, whole))
                return
            whole.work.offset = max(whole.work.offset, whole.offset)
            self._resume(whole.work)
        elif is_decided(outcome):
            if whole.receipt is not None:
                text = f"{self._member}, transaction {whole.key}: {outcome!r}"
                self.world.checks.violate("refused for no reason", text)
            self._record_outcome(whole, Outcome.REFUSED)
            self.begin()
        elif isinstance(outcome, OutcomeUnknown) and whole.key is None:
            self._record_outcome(whole, Outcome.UNKNOWN)
            self.begin()
        elif not self.world.is_healing:
            self.call_later(self.rng.uniform(0.01, 0.1), partial(self._attempt, whole))

    def _on_transacted(self, whole: RetriedTransaction, receipt: TransactionReceipt) -> None:
        first, whole.receipt = whole.receipt or receipt, receipt
        if first.index != receipt.index:
            text = f"{self._member}: {first}, then {receipt}"
            self.world.checks.violate("another receipt for a repeat", text)
        for operation, part in zip(whole.operations, receipt.appends, strict=True):
            operation.receipt = part
            self.world.checks.on_acknowledged(part)
        for commit in receipt.commits:
            self._check_commit(commit)
        self._record_outcome(whole, Outcome.ACKED)

    def _record_outcome(self, whole: RetriedTransaction, outcome: Outcome) -> None:
        for operation in whole.operations:
            if operation.outcome == Outcome.PENDING:
                operation.outcome = outcome
                operation.ended_at = self.world.scheduler.now
        numbers = [operation.number for operation in whole.operations]
        self.world.trace.add(f"transaction of appends {numbers}: {outcome.value}")
