"""Kafka transactions whose writes are replicated, so that they survive a failover.

Each write (a *part*: a batch or offset commits) is a Raft entry, and so is the commit or abort. The
leader records the begin in memory, so that it can end an empty transaction, and refuse a write that
arrives after the end.

In the log, a transaction begins with its first write or the refusal of one. Until then, the next
leader would treat its end as a duplicate of the previous commit, and refuse an abort. So a begin
that follows a commit gets its own entry if no write arrives within `BEGIN_S`. While a write is in
flight, that entry is postponed but not cancelled: the write may fail, or be a duplicate.

A refusal is written to the Raft log before the client is told, so that no later leader commits
without the refused write. If that fails, the leader writes the refusal before the commit.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Final, TypeAlias, cast

from ...replication.api.open_transactions import OpenTransactions
from ...replication.errors import (
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    Refused,
    ReplicationError,
    TransactionEnded,
)
from ...replication.model.group_metadata import Committer
from ...replication.model.kafka_ids import SequenceGap
from ...replication.model.types import Append, OffsetCommit, ProducerStamp
from ...replication.state.commands import WriteId
from ...replication.state.kafka.open_transactions import REFUSED_MAX
from ...replication.state.kafka.transaction import follows_refused
from ...replication.state.transaction_state import TransactionState
from ..requests.context import Context
from ..requests.problems import Problem
from .duplicates import check_held
from .pipelines import GapRefusal
from .protocol.errors import OUT_OF_ORDER_SEQUENCE, REQUEST_TIMED_OUT, Refusal

Holder: TypeAlias = tuple[int, int]
"""A producer's id and epoch."""
PRODUCERS_MAX: Final = 10_000
BEGIN_S = 0.02
"""Delay before a transaction's begin is logged on its own, if no write has arrived.

Kafka producers wait 5 ms by default before they send a batch.
"""
_HEARD_MAX: Final = 2 * PRODUCERS_MAX
"""Number of last steps at which those of inactive producers, at least half, are dropped."""
LOGGED_GAPS_MAX = REFUSED_MAX // 2
"""Number of a transaction's batches, refused for a gap and not yet retried, that are logged.

A producer may skip sequences in more partitions than a transaction can have refused writes.
"""
_GAPS_MAX: Final = 100_000
"""Number of such batches in all transactions, beyond which each is logged."""
_BEGUN: Final = object()
_ABORTING: Final = object()
_ENDED: Final = object()


class Transactions:
    """The leader's manager of transactions.

    It holds only what the log may lack: each producer's last step, and unlogged begins and
    refusals. Steps and refusals are dropped when the term changes. A transaction with a refused
    write that was not retried is never committed.
    """

    def __init__(
        self, context: Context, start: Callable[[Coroutine[None, None, None]], object]
    ) -> None:
        """Create the manager; `start` runs a coroutine as a background task."""
        self._context = context
        self._start = start
        self._heard: dict[Holder, object] = {}
        """Each producer's last step at this leader: `_BEGUN`, `_ABORTING`, `_ENDED`, or the
        connection on which it was told that its transaction is lost.
        """
        self._begins: dict[Holder, asyncio.TimerHandle] = {}
        """Timers, by producer, that log the begin of a transaction if no write arrives first."""
        self._writes_in_flight = Counter[Holder]()
        """The number of writes that await their result, for each producer that has any."""
        self._unlogged: dict[Holder, set[WriteId]] = {}
        """Refused writes that may be missing from the log, and that were not retried."""
        self._gaps: dict[Holder, set[WriteId]] = {}
        """Batches that were refused for a gap, and not retried."""
        self._gap_count = 0
        self._term = 0

    @property
    def _open_transactions(self) -> OpenTransactions:
        return self._context.live_replica().open_transactions

    def _last_step(self, holder: Holder) -> object | None:
        term = self._context.live_replica().status.term
        if term != self._term:
            self._heard, self._unlogged, self._term = {}, {}, term
            self._gaps, self._gap_count = {}, 0
        return self._heard.get(holder)

    def _record_step(self, holder: Holder, step: object) -> None:
        if self._last_step(holder) is None and len(self._heard) >= _HEARD_MAX:
            is_active = self._open_transactions.is_active
            self._heard = {each: last for each, last in self._heard.items() if is_active(each)}
        self._heard[holder] = step
        if step is not _BEGUN and holder in self._begins:
            self._begins.pop(holder).cancel()

    def _has_ended(self, holder: Holder) -> bool:
        return self._last_step(holder) in (_ABORTING, _ENDED)

    async def open(
        self, holder: Holder, timeout_s: float, connection: object | None = None
    ) -> None:
        state = self._context.live_replica().producers.state(holder)  # raises if it is fenced
        step = self._last_step(holder)
        if step is _ABORTING or (connection is not None and step is connection):
            await self.abort(holder, timeout_s)
        elif state is TransactionState.COMMITTED and holder not in self._begins:
            self._schedule_begin(holder, timeout_s)
        if self._open_transactions.is_lost(holder):
            # A client whose first AddPartitions is refused sends no abort, and just adds again; so
            # its next one on this connection counts as the abort. That is safe only if it had sent
            # no writes, or the remaining ones would be committed alone. After a restore that is
            # unknown: accept the request and refuse its writes, because then it does send the
            # abort.
            had_writes = connection is None or self._open_transactions.had_writes(holder)
            if had_writes is not None:
                self._record_step(holder, _ENDED if had_writes else connection)
                raise TransactionEnded("the transaction was lost: begin it again")
        self._record_step(holder, _BEGUN)

    def _schedule_begin(self, holder: Holder, timeout_s: float) -> None:
        later = asyncio.get_running_loop().call_later
        self._begins[holder] = later(BEGIN_S, lambda: self._start(self._begin(holder, timeout_s)))

    async def _begin(self, holder: Holder, timeout_s: float) -> None:
        """Log the transaction's begin, unless a write, commit or abort has arrived meanwhile.

        Errors are ignored, because the first write also begins the transaction.
        """
        self._begins.pop(holder, None)
        with suppress(Problem, ReplicationError):
            state = self._context.live_replica().producers.state(holder)
            if state is not TransactionState.COMMITTED or self._last_step(holder) is not _BEGUN:
                return
            if holder in self._writes_in_flight:
                self._schedule_begin(holder, timeout_s)
            else:
                await self._open_transactions.begin(holder, timeout_s=timeout_s)

    def find_gap(
        self, holder: Holder, stream: str, sequence: int, *, may_reuse: bool
    ) -> SequenceGap | None:
        """Return the gap before a batch, unless the transaction accepts no batch anyway."""
        producers = self._context.live_replica().producers
        gap = producers.find_gap(holder, stream, sequence, may_reuse=may_reuse)
        if gap is None or not self._open_transactions.knows(holder):
            return None
        return None if self._open_transactions.is_lost(holder) else gap

    async def hold(self, holder: Holder, sequence: int, append: Append, timeout_s: float) -> None:
        with self._guard_write(holder, [(append.stream, sequence)]):
            if follows_refused(self._unlogged.get(holder, ()), append.stream, sequence):
                raise OutOfOrderSequence("an earlier batch must be retried first")
            replica, stamp = self._context.live_replica(), ProducerStamp(*holder, sequence)
            original = replica.producers.find_batch(stamp, append)
            await self._open_transactions.hold(holder, sequence, append, timeout_s=timeout_s)
            await check_held(replica, stamp, append, original)
        if (append.stream, sequence) in self._gaps.get(holder, ()):
            self._gaps[holder].remove((append.stream, sequence))
            self._gap_count -= 1
            if not self._gaps[holder]:
                del self._gaps[holder]

    async def hold_offsets(
        self,
        holder: Holder,
        commits: Sequence[OffsetCommit],
        committer: Committer | None,
        timeout_s: float,
    ) -> None:
        with self._guard_write(holder, [(each.group, each.stream) for each in commits]):
            await self._open_transactions.hold_offsets(
                holder, commits, committer, timeout_s=timeout_s
            )

    @contextmanager
    def _guard_write(self, holder: Holder, parts: list[WriteId]) -> Iterator[None]:
        """Guard a transactional write: raise ProducerExpired if the transaction has ended.

        If the transaction has failed, the write is refused with the original error.
        """
        if self._has_ended(holder):
            self._context.live_replica().producers.state(holder)
            raise ProducerExpired("the transaction has ended: begin a new one")
        self._writes_in_flight[holder] += 1
        try:
            yield
        except TransactionEnded as failed:
            raise Refusal(cast("int", failed.facts["error"]), failed.detail) from None
        finally:
            self._writes_in_flight[holder] -= 1
            if not self._writes_in_flight[holder]:
                del self._writes_in_flight[holder]
        self._forget_unrecorded_refusals(holder, parts)

    def _track_unrecorded_refusals(self, holder: Holder, parts: list[WriteId]) -> None:
        if holder not in self._unlogged and len(self._unlogged) >= PRODUCERS_MAX:
            knows = self._open_transactions.knows
            self._unlogged = {each: kept for each, kept in self._unlogged.items() if knows(each)}
        unlogged = self._unlogged.setdefault(holder, set())
        for part in parts:
            if len(unlogged) <= REFUSED_MAX:
                unlogged.add(part)

    def _forget_unrecorded_refusals(self, holder: Holder, parts: list[WriteId]) -> None:
        unlogged = self._unlogged.get(holder)
        # Beyond the limit some were not kept, so the transaction has to fail.
        if unlogged is not None and len(unlogged) <= REFUSED_MAX:
            unlogged.difference_update(parts)
            if not unlogged:
                del self._unlogged[holder]

    def _track_gaps(self, holder: Holder, parts: list[WriteId]) -> bool:
        """Remember batches that were refused for a gap; return whether to log the refusal too."""
        if self._gap_count >= _GAPS_MAX:
            return True
        gaps = self._gaps.setdefault(holder, set())
        self._gap_count += len(set(parts) - gaps)
        gaps.update(parts)
        return len(gaps) <= LOGGED_GAPS_MAX

    async def refuse(
        self,
        holder: Holder,
        parts: list[WriteId],
        refusal: Refusal,
        timeout_s: float,
        *,
        is_final: bool = False,
    ) -> None:
        if self._has_ended(holder):
            return
        is_gap = isinstance(refusal, GapRefusal)
        is_leader = self._context.live_replica().status.is_leader  # a follower never sees the retry
        if is_leader and is_gap and not self._track_gaps(holder, parts):
            return
        if is_leader:
            self._track_unrecorded_refusals(holder, parts)
        error, is_final = (refusal.number, refusal.detail), is_final or refusal.is_final
        await self._open_transactions.refuse(
            holder, parts, error, is_final=is_final, timeout_s=timeout_s
        )
        self._forget_unrecorded_refusals(holder, parts)
        # This batch was in flight after one that was permanently refused. librdkafka would keep it
        # for a retry, and block in the commit until its timeout, a minute by default.
        is_out_of_order = is_gap or refusal.number == OUT_OF_ORDER_SEQUENCE
        if is_out_of_order and (failure := self._open_transactions.failure(holder)):
            raise Refusal(*failure)

    def give_up(self, holder: Holder, connection: object) -> None:
        self._record_step(holder, connection)

    async def commit(self, holder: Holder, timeout_s: float) -> None:
        is_begun = self._last_step(holder) is _BEGUN
        if refused := self._unlogged.get(holder) or self._gaps.get(holder):
            error = REQUEST_TIMED_OUT, "a write in the transaction was refused and not retried"
            parts = list(islice(refused, REFUSED_MAX + 1))
            await self._open_transactions.refuse(
                holder, parts, error, is_final=True, timeout_s=timeout_s
            )
        # Record this before awaiting: if the commit's response is lost, a later abort must not look
        # like that of an empty transaction.
        self._record_step(holder, _ENDED)
        try:
            await self._open_transactions.end(
                holder, commits=True, is_begun=is_begun, timeout_s=timeout_s
            )
        except Refused as error:
            if error.retriable or isinstance(error, ProducerFenced):
                raise
            raise TransactionEnded(error.detail) from None
        self._forget_refusals(holder)

    async def abort(self, holder: Holder, timeout_s: float) -> None:
        is_begun = self._last_step(holder) not in (None, _ENDED)
        # Record this before awaiting: a write logged after the abort would begin the next
        # transaction.
        self._record_step(holder, _ABORTING if is_begun else _ENDED)
        await self._open_transactions.end(
            holder, commits=False, is_begun=is_begun, timeout_s=timeout_s
        )
        self._record_step(holder, _ENDED)
        self._forget_refusals(holder)

    def _forget_refusals(self, holder: Holder) -> None:
        self._unlogged.pop(holder, None)
        self._gap_count -= len(self._gaps.pop(holder, ()))
