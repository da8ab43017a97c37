"""Kafka transactions below feature level 6, buffered in the leader's memory until commit.

Readers never see a part of one, and an aborted one leaves nothing behind. The Raft log records that
a transaction is open and how it ended, so no leader commits one that another leader held in part:
the producer is told that its transaction is lost, and begins it again.

A transaction with a write that was refused and not retried is not committed either. Some clients
ask for the commit anyway, since applications need not check each record's outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, TypeAlias

from ...replication.errors import (
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    Refused,
    TransactionEnded,
)
from ...replication.model.group_metadata import Committer
from ...replication.model.kafka_ids import KAFKA_SEQUENCES, SequenceGap
from ...replication.model.limits import LIMITS
from ...replication.model.types import Append, OffsetCommit, Transaction
from ...replication.state.commands import WriteId
from ...replication.state.kafka.open_transactions import REFUSED_MAX, TIMEOUT_MS
from ...replication.state.kafka.transaction import WRITE_BYTES
from ...replication.state.transaction_state import TransactionState
from ..requests.budgets import Budget
from ..requests.context import Context
from .protocol.errors import POLICY_VIOLATION, Refusal

PRODUCERS_MAX: Final = 10_000
"""Maximum number of producers tracked; the oldest without an open transaction is evicted."""

Holder: TypeAlias = tuple[int, int]
"""A producer's id and epoch."""


class _Producer:
    """The leader's in-memory state of one transactional producer."""

    def __init__(self, epoch: int, timeout_s: float) -> None:
        self.epoch = epoch
        self.timeout_s = timeout_s
        self.sequences: dict[str, int] = {}
        """The next expected sequence by stream. It carries over from one transaction to the next.
        """
        self.timer: asyncio.TimerHandle | None = None
        """The timeout of the open transaction; None if none is open."""
        self.told: object | None = None
        """The connection on which the producer was told that its transaction is lost."""
        self.appends: list[Append] = []
        self.commits: dict[tuple[str, str], OffsetCommit] = {}
        """The newest offset commit by group and stream."""
        self.refused = set[WriteId]()
        """Refused writes that have not been retried yet."""
        self.refusal: Refusal | None = None
        """The error that permanently failed the transaction; returned for all its later writes."""
        self.size = 0


class Transactions:
    """The open transactions on the leader, with their buffered batches and offset commits.

    They belong to one Raft term, and are dropped when it changes or when they time out. Buffered
    bytes count against a node-wide budget. A commit writes all of them as one Raft entry. Methods
    also raise what `replica.producers` raises.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._budget = Budget("transactions", LIMITS["kafka_transactions"].most)
        self._producers: dict[int, _Producer] = {}
        self._term = 0
        """The term in which the producers were registered."""

    def register(self, holder: Holder, timeout_s: float) -> None:
        """Register a producer, and drop any transaction that it had open."""
        self._check_term()
        producer_id, epoch = holder
        self._drop(producer_id)
        self._producers[producer_id] = _Producer(epoch, timeout_s)
        if len(self._producers) > PRODUCERS_MAX:
            idle = (key for key, each in self._producers.items() if each.timer is None)
            del self._producers[next(idle, producer_id)]

    def is_open(self, holder: Holder) -> bool:
        self._check_term()
        producer = self._producers.get(holder[0])
        return producer is not None and producer.timer is not None

    async def open(
        self, holder: Holder, timeout_s: float, connection: object | None = None
    ) -> None:
        """Begin a transaction unless one is open. Raises TransactionEnded if the open one is lost.

        Some clients do not abort a transaction that, in their view, never began. So a second
        request on the `connection` that was told of the loss means the next transaction.
        """
        self._check_term()
        producer = self._producers.get(holder[0])
        if producer is None or producer.epoch != holder[1]:
            self.register(holder, TIMEOUT_MS / 1000)
            producer = self._producers[holder[0]]
        if producer.timer is not None:
            return
        producers = self._context.live_replica().producers
        if connection is not None and producer.told is connection:
            await producers.abort(holder, timeout_s=timeout_s)
        try:
            await producers.begin(holder, timeout_s=timeout_s)
        except TransactionEnded:
            producer.told = connection
            raise
        producer.told = None
        loop = asyncio.get_running_loop()
        producer.timer = loop.call_later(producer.timeout_s, self._drop, holder[0])

    def find_gap(
        self, holder: Holder, stream: str, sequence: int, *, may_reuse: bool
    ) -> SequenceGap | None:
        """Return a gap if `hold` would take `sequence` on trust, as the first that it sees."""
        if sequence == 0 or not self.is_open(holder):
            return None
        producer = self._producers[holder[0]]
        is_refused = producer.epoch != holder[1] or producer.refusal is not None
        if is_refused or stream in producer.sequences:
            return None
        return SequenceGap(0, True, producer.epoch, self._term)

    async def hold(self, holder: Holder, sequence: int, append: Append, timeout_s: float) -> None:
        """Buffer a batch until its transaction commits or aborts.

        Raises ProducerExpired if the transaction is lost, OutOfOrderSequence, Refusal if it gets
        too large, Problem `throttled`.
        """
        producer, part = self._open(holder), (append.stream, sequence)
        expected = producer.sequences.setdefault(append.stream, sequence)
        if sequence != expected:
            is_behind = (expected - sequence) % KAFKA_SEQUENCES < KAFKA_SEQUENCES // 2
            if is_behind and part not in producer.refused:
                return  # a duplicate
            raise OutOfOrderSequence(
                f"expected sequence {expected}, got {sequence}", expected=expected
            )
        self._reserve_memory(producer, len(append.body))
        producer.appends.append(append)
        producer.sequences[append.stream] = (sequence + append.count) % KAFKA_SEQUENCES
        producer.refused.discard(part)

    async def hold_offsets(
        self,
        holder: Holder,
        commits: Sequence[OffsetCommit],
        committer: Committer | None,
        timeout_s: float,
    ) -> None:
        """Buffer offset commits until the transaction ends.

        Raises the same errors as `hold`. The group coordinator has already validated `committer`.
        """
        producer = self._open(holder)
        for commit in commits:
            self._reserve_memory(
                producer, len(commit.group) + len(commit.stream) + len(commit.metadata)
            )
            producer.commits[commit.group, commit.stream] = commit
            producer.refused.discard((commit.group, commit.stream))

    async def refuse(
        self,
        holder: Holder,
        parts: list[WriteId],
        refusal: Refusal,
        timeout_s: float,
        *,
        is_final: bool = False,
    ) -> None:
        """Record the refused writes `parts`; the transaction cannot commit until they are retried.

        With `is_final`, the transaction fails even if they are.
        """
        producer = self._producers.get(holder[0])
        if producer is None or producer.epoch != holder[1]:
            return
        if producer.timer is None:  # some clients count what was refused, too
            producer.sequences.clear()
            return
        if producer.refusal is not None:  # already failed: some clients keep sending
            return
        producer.refused.update(parts)
        if is_final or refusal.is_final or len(producer.refused) > REFUSED_MAX:
            producer.refusal = refusal

    def give_up(self, holder: Holder, connection: object) -> None:
        """Drop the transaction after a refusal on `connection`.

        aiokafka then begins the next transaction without ending this one.
        """
        producer = self._producers.get(holder[0])
        if producer is not None and producer.epoch == holder[1]:
            self._drop(holder[0])
            producer.told = connection

    def pending_offsets(self) -> set[tuple[str, str]]:
        """Return the (group, stream) pairs in which an open transaction will commit an offset."""
        self._check_term()
        return {key for producer in self._producers.values() for key in producer.commits}

    def _reserve_memory(self, producer: _Producer, size: int) -> None:
        """Reserve memory for a transaction's write. Raises Refusal, Problem `throttled`."""
        size += WRITE_BYTES
        if producer.size + size > (limit := self._context.append_bytes_max):
            # Not MESSAGE_TOO_LARGE: some clients would split the batch and retry.
            raise Refusal(
                POLICY_VIOLATION,
                f"transaction of {producer.size + size} bytes exceeds the limit of {limit}",
            )
        self._budget.take(size)
        producer.size += size

    def _open(self, holder: Holder) -> _Producer:
        self._check_term()
        producer = self._producers.get(holder[0])
        if producer is not None and producer.epoch > holder[1]:
            raise ProducerFenced(f"the producer's epoch is {producer.epoch}", epoch=producer.epoch)
        if producer is None or producer.timer is None or producer.epoch != holder[1]:
            raise ProducerExpired("the transaction was lost: begin it again")
        if producer.refusal is not None:
            raise Refusal(producer.refusal.number, producer.refusal.detail)
        return producer

    async def commit(self, holder: Holder, timeout_s: float) -> None:
        """Commit the buffered writes as one Raft entry.

        Raises TransactionEnded if the transaction was lost or has a refused write.
        """
        replica = self._context.live_replica()
        try:
            producer = self._open(holder)
        except ProducerExpired as error:
            if replica.producers.state(holder) is TransactionState.COMMITTED:
                return  # only the response was lost
            raise TransactionEnded(error.detail) from None
        except Refusal as refusal:
            self._drop(holder[0])
            raise TransactionEnded(refusal.detail) from None
        if producer.refused:
            self._drop(holder[0])
            raise TransactionEnded("a write in the transaction was refused and not retried")
        transaction = Transaction(
            producer.appends, list(producer.commits.values()), producer=holder
        )
        try:
            await replica.groups.transact(transaction, timeout_s=timeout_s)
        except ProducerFenced:
            raise
        except Refused as error:
            if error.retriable:
                raise
            if error.facts.get("state") != TransactionState.COMMITTED.name:
                self._drop(holder[0])
                raise TransactionEnded(error.detail) from None
        self._drop(holder[0])

    async def abort(self, holder: Holder, timeout_s: float) -> None:
        """Abort the transaction. Raises TransactionEnded if it was committed."""
        await self._context.live_replica().producers.abort(holder, timeout_s=timeout_s)
        self._drop(holder[0])

    def _check_term(self) -> None:
        """Drop all producers and their open transactions if the Raft term has changed."""
        term = self._context.live_replica().status.term
        if term != self._term:
            for producer_id in list(self._producers):
                self._drop(producer_id)
            self._producers.clear()
            self._term = term

    def _drop(self, producer_id: int) -> None:
        """Drop a producer's open transaction, if it has one."""
        producer = self._producers.get(producer_id)
        if producer is None or producer.timer is None:
            return
        producer.timer.cancel()
        producer.timer = None
        self._budget.give_back(producer.size)
        if producer.refused:
            producer.refused.clear()
            producer.refusal = None
            producer.sequences.clear()
        producer.appends, producer.commits, producer.size = [], {}, 0
