"""Open transactions of Kafka producers, whose writes are held until the commit.

The first write opens a transaction, and so does an empty `HoldOffsets`. The commit is a `Transact`
of all writes, so no reader sees a partial transaction, and an aborted one leaves nothing in a
stream.

A transaction keeps up to `MEMORY_BYTES` here, or less while many are open. Beyond that, the batches
of its largest partitions spill to staging streams (`staging.py`), as do all later batches of those
partitions.

A transaction that is open (`producers.py`) and has no row here is *lost*: it timed out, could not
be committed, or has offsets of a member that was replaced. Below feature level 10 it is also lost
with one of its streams or its producer's receipts, and below level 6 with the leader that held it.
Its producer must abort it. `losses.py` reports it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TypeAlias

from msgspec.structs import replace

from ...errors import (
    LimitReached,
    OutOfOrderSequence,
    ProducerExpired,
    Refused,
    Throttled,
    TransactionEnded,
    unknown_stream,
)
from ...levels import KAFKA_TAKEOVERS, NEWEST_LEVEL
from ...model.group_metadata import Committer
from ...model.kafka_ids import is_later
from ...model.limits import LIMITS, refusal
from ...model.lost_transactions import LossReason
from ..commands import (
    AppendBatch,
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    PutGroup,
    RefuseParts,
    Transact,
    WriteId,
)
from ..idempotency_keys import AppendRecord
from ..producers import ProducerTable
from ..stream import Stream
from ..transaction_state import TransactionState
from .group_metadata import GroupMetadataTable
from .losses import LossReports
from .transaction import (
    WRITE_BYTES,
    Commit,
    OpenTransaction,
    StagedWrites,
    add_to_summary,
    follows_refused,
    size_of,
)

MEMORY_BYTES = 4 << 20
"""Size of a transaction beyond which batches spill to staging streams."""
BATCHES_SHARE = 0.75
"""Fraction of the `kafka_transactions` memory limit above which batches spill to disk.

The rest is left for offset commits, which cannot spill.
"""
TRANSACTION_BYTES_MAX = 8 << 20
"""Maximum bytes of one transaction in memory; its offset commits cannot spill to disk."""
STAGING_RECORDS_MAX = 2**31
"""Maximum number of records in a staging stream; a batch counts them in 32 bits."""
REFUSED_MAX = 1_000
"""Maximum number of refused writes that a transaction may retry; with more it fails."""
TIMEOUT_MS = 60_000
"""Transaction timeout of a producer that registered below feature level 6."""


WriteStaged: TypeAlias = Callable[[int | None, AppendBatch, int, int], int]
"""Callback that appends a batch to a staging stream, and returns that stream's id.

Arguments: the staging stream's id (None creates one), the batch, the Raft index and the term.
"""


class OpenTransactionTable:
    """The uncommitted writes and offsets of all open Kafka transactions, by producer id.

    A producer has at most one open transaction, and `size` is the sum of their sizes in memory.
    Nothing held here is visible to readers. A transaction with a refused write cannot commit until
    that write is sent again.
    """

    def __init__(
        self,
        streams: Mapping[str, Stream],
        producers: ProducerTable,
        group_metadata: GroupMetadataTable,
        write_staged: WriteStaged,
        on_staging_dropped: Callable[[], None],
    ) -> None:
        self._streams = streams
        self._producers = producers
        self._group_metadata = group_metadata
        self._write_staged = write_staged
        self._on_staging_dropped = on_staging_dropped
        self.by_producer: dict[int, OpenTransaction] = {}
        self._committers: dict[int, dict[tuple[str, Committer], None]] = {}
        """The groups and members whose offsets a transaction holds, by producer id."""
        self.size = 0
        """Bytes of all open transactions in memory."""
        self.due_at = math.inf
        """Log time before which no transaction times out."""
        self.losses = LossReports(producers)

    # ---- queries

    def is_lost(self, holder: tuple[int, int]) -> bool:
        is_open = self._producers.transaction(holder) is TransactionState.OPEN
        return is_open and holder[0] not in self.by_producer

    def began_at(self, producer_id: int) -> int | None:
        """Return the log time at which the producer's transaction began; None if none is held."""
        transaction = self.by_producer.get(producer_id)
        return transaction.ends_at - self._timeout_of(producer_id) if transaction else None

    def appends_of(self, producer_id: int) -> list[AppendBatch]:
        transaction = self.by_producer.get(producer_id)
        return transaction.appends if transaction is not None else []

    def staged_writes(self, producer_id: int) -> Mapping[str, StagedWrites]:
        transaction = self.by_producer.get(producer_id)
        return transaction.staged if transaction is not None else {}

    def staging_ids(self) -> set[int]:
        return {
            each.staging_id
            for transaction in self.by_producer.values()
            for each in transaction.staged.values()
        }

    def must_stage(self, producer_id: int, append: AppendBatch) -> bool:
        """Return whether the batch would be written to a staging stream, and so take no memory."""
        transaction = self.by_producer.get(producer_id)
        if transaction is not None and append.stream in transaction.staged:
            return True
        return self._is_memory_tight(transaction, size_of(append))

    def _is_memory_tight(self, transaction: OpenTransaction | None, more: int = 0) -> bool:
        # Waiting for memory instead could deadlock: no transaction commits without its batch.
        is_shared_out = self.size + more > BATCHES_SHARE * LIMITS["kafka_transactions"].most
        return is_shared_out or (transaction.size if transaction else 0) + more > MEMORY_BYTES

    def offsets(self) -> set[tuple[str, str]]:
        """Return the (group, stream) pairs in which an open transaction will commit an offset."""
        return {
            (c.group, c.stream)
            for transaction in self.by_producer.values()
            for c in transaction.commits
        }

    def _capacity_refusal(self, size: int) -> Refused | None:
        """Refuse `size` more bytes if they do not fit in memory until other transactions end."""
        if self.size + size > LIMITS["kafka_transactions"].most:
            return refusal("kafka_transactions", NEWEST_LEVEL, {}, Throttled)
        return None

    # ---- writes

    def hold_batch(self, command: HoldBatch, index: int, term: int, now: int) -> Refused | None:
        """Add a batch to the producer's open transaction, unless it is a duplicate.

        `now` is the log time.
        """
        holder, append = command.producer, command.append
        self._producers.resume(holder, now)
        stream = self._streams.get(append.stream)
        if (refused := self._refusal_of_write(holder)) is not None:
            return refused
        if stream is None:
            return unknown_stream(append.stream)
        producer, stamp = self._producers[holder[0]], (*holder, command.sequence)
        if not producer.timeout_ms:  # its sequences so far were in a leader's memory
            producer.gaps_before = max(producer.gaps_before, 1)
        duplicate = self._producers.kafka_duplicate(stamp, stream.id, append.count)
        if isinstance(duplicate, Refused):
            return duplicate
        if duplicate is not None and duplicate.index <= producer.gaps_before:
            return OutOfOrderSequence(f"sequence {command.sequence} was aborted")
        if duplicate is None:
            known = self.by_producer.get(holder[0])
            if known and follows_refused(known.refused, append.stream, command.sequence):
                return OutOfOrderSequence("a batch before it has to come again")
            refused = stream.refusal_of(append, stream.next_offset)
            refused = refused or self._producers.pair_refusal(holder[0], stream.id)
            refused = refused or self._store_batch(holder, append, index, term, now)
            if refused is not None:
                return refused
            sent = AppendRecord(-1, append.count, 0, term, index, append.digest, now, holder[1])
            self._producers.remember(stamp, stream.id, sent, now)
        self._clear_refused(holder[0], {(append.stream, command.sequence)})
        return None

    def _store_batch(
        self, holder: tuple[int, int], append: AppendBatch, index: int, term: int, now: int
    ) -> Refused | None:
        """Add a batch to its transaction, in memory or in a staging stream."""
        staged_writes = self.staged_writes(holder[0]).get(append.stream)
        if (
            append.count + (staged_writes.summary.count if staged_writes else 0)
            > STAGING_RECORDS_MAX
        ):
            return _too_large_refusal("records in one partition", STAGING_RECORDS_MAX)
        must_stage = self.must_stage(holder[0], append)
        transaction = self._reserve_bytes(holder, size_of(append), now, must_stage=must_stage)
        if isinstance(transaction, Refused):
            return transaction
        if staged_writes is not None:
            self._stage(transaction, append, index, term)
            return None
        transaction.appends.append(append)
        while transaction.appends and self._is_memory_tight(transaction):
            sizes = Counter[str]()
            for each in transaction.appends:
                sizes[each.stream] += size_of(each)
            ((largest, _),) = sizes.most_common(1)
            for each in transaction.appends:
                if each.stream == largest:
                    self._stage(transaction, each, index, term)
            transaction.appends = [each for each in transaction.appends if each.stream != largest]
        return None

    def _stage(
        self, transaction: OpenTransaction, append: AppendBatch, index: int, term: int
    ) -> None:
        staged_writes = transaction.staged.get(append.stream)
        staging_id = self._write_staged(
            staged_writes.staging_id if staged_writes else None, append, index, term
        )
        summary = (
            add_to_summary(staged_writes.summary, append)
            if staged_writes
            else replace(append, body=b"")
        )
        transaction.staged[append.stream] = StagedWrites(staging_id, summary)
        transaction.staged_bytes += size_of(append)
        transaction.size -= size_of(append)
        self.size -= size_of(append)

    def hold_offsets(self, command: HoldOffsets, now: int, feature_level: int) -> Refused | None:
        """Add offset commits to the producer's open transaction, either all of them or none.

        The committing member is validated now, and not again at the commit. See `drop_for_group`
        for a member that takes over its partitions meanwhile.
        """
        self._producers.resume(command.producer, now)
        refused, size = self._refusal_of_write(command.producer), 0
        for commit in command.commits:
            refused = refused or self._group_metadata.refusal_of(
                commit.group, commit.stream, commit.committer
            )
            size += WRITE_BYTES + len(commit.group) + len(commit.stream) + len(commit.metadata)
        members = self._new_committers(command) if feature_level >= KAFKA_TAKEOVERS else {}
        size += sum(len(each.member) + len(each.instance or "") for _, each in members)
        transaction = refused or self._reserve_bytes(command.producer, size, now)
        if isinstance(transaction, Refused):
            return transaction
        self.load_committers([(transaction.producer_id, *each) for each in members])
        transaction.commits += (replace(commit, committer=None) for commit in command.commits)
        self._clear_refused(
            transaction.producer_id, {(each.group, each.stream) for each in command.commits}
        )
        return None

    def _new_committers(self, command: HoldOffsets) -> dict[tuple[str, Committer], None]:
        known = self._committers.get(command.producer[0], {})
        return {
            (group, member): None
            for group, claimed in dict.fromkeys((c.group, c.committer) for c in command.commits)
            if (member := self._group_metadata.identify(group, claimed)) is not None
            and (group, member) not in known
        }

    def refuse(self, command: RefuseParts, now: int) -> None:
        """Record refused writes: the transaction cannot commit until they are sent again.

        If `command.is_final`, the transaction can only be aborted.
        """
        holder = command.producer
        self._producers.resume(holder, now)
        state = self._producers.transaction(holder)
        if state is TransactionState.COMMITTED and all(
            self._was_accepted(holder[0], write) for write in command.parts
        ):
            return  # late duplicates from the committed transaction
        if state is TransactionState.OPEN:
            self._producers[holder[0]].has_writes = True
        if self._refusal_of_write(holder) is not None:
            return
        known = self.by_producer.get(holder[0])
        fresh = set(command.parts).difference(known.refused if known else ())  # retries are free
        size = sum(WRITE_BYTES + len(name) + len(str(at)) for name, at in fresh)
        transaction = self._reserve_bytes(holder, size, now, spare=1 << 20)
        if not (isinstance(transaction, Refused) or command.is_final):
            transaction.refused = list(dict.fromkeys((*transaction.refused, *command.parts)))
            if len(transaction.refused) <= REFUSED_MAX:
                return
        # It cannot commit, so free its writes. If the error does not fit in memory, it is lost.
        self._producers.mark_transaction(holder, TransactionState.OPEN, now)
        dropped = self.drop(holder[0])
        self.losses.defer(dropped, holder[1], LossReason.WRITE_REFUSED, command.error[1])
        size = WRITE_BYTES + len(command.error[1])
        if self._capacity_refusal(size) is None:
            self.load(
                OpenTransaction(
                    holder[0], self._deadline_of(holder, now), size, failure=command.error
                )
            )

    def _was_accepted(self, producer_id: int, write: WriteId) -> bool:
        """Return whether the write is a batch whose sequence has already been accepted."""
        stream, sequence = self._streams.get(write[0]), write[1]
        if stream is None or not isinstance(sequence, int):
            return False
        sent = self._producers[producer_id].sent_to(stream.id)
        return bool(sent) and not is_later(sequence, sent[-1][0])

    def _refusal_of_write(self, holder: tuple[int, int]) -> Refused | None:
        state = self._producers.transaction(holder)
        if state is not TransactionState.OPEN:
            return state if isinstance(state, Refused) else None
        transaction = self.by_producer.get(holder[0])
        if transaction is None:
            return ProducerExpired("its transaction is lost: begin it again")
        if transaction.failure is not None:
            return TransactionEnded(
                transaction.failure[1], state=state.name, error=transaction.failure[0]
            )
        return None

    def _reserve_bytes(
        self,
        holder: tuple[int, int],
        size: int,
        now: int,
        *,
        spare: int = 0,
        must_stage: bool = False,
    ) -> OpenTransaction | Refused:
        """Add `size` bytes to the transaction, opening it if necessary, and return it.

        `spare` is the number of bytes by which all transactions may exceed their limit. With
        `must_stage` the caller spills batches next, so the memory limits do not apply.
        """
        is_open = self._producers.transaction(holder) is TransactionState.OPEN
        transaction = self.by_producer[holder[0]] if is_open else None
        in_memory, most = (
            size + (transaction.size if transaction else 0),
            LIMITS["kafka_transaction"].most,
        )
        if in_memory + (transaction.staged_bytes if transaction else 0) > most:
            return _too_large_refusal("bytes", most)
        if not must_stage:
            if in_memory > TRANSACTION_BYTES_MAX:
                return _too_large_refusal("bytes with its offsets in memory", TRANSACTION_BYTES_MAX)
            if (refused := self._capacity_refusal(size - spare)) is not None:
                return refused
        transaction = transaction or self._open(holder, now)
        if size:
            self._producers[holder[0]].has_writes = True
        transaction.size += size
        self.size += size
        return transaction

    def _open(self, holder: tuple[int, int], now: int) -> OpenTransaction:
        self._producers.mark_transaction(holder, TransactionState.OPEN, now)
        self.load(OpenTransaction(holder[0], self._deadline_of(holder, now)))
        return self.by_producer[holder[0]]

    def _deadline_of(self, holder: tuple[int, int], now: int) -> int:
        return now + self._timeout_of(holder[0])

    def _timeout_of(self, producer_id: int) -> int:
        return self._producers[producer_id].timeout_ms or TIMEOUT_MS

    def _clear_refused(self, producer_id: int, writes: set[WriteId]) -> None:
        """Remove `writes`, which are now accepted, from the transaction's refused writes."""
        transaction = self.by_producer.get(producer_id)
        if transaction is not None and transaction.refused:
            transaction.refused = [write for write in transaction.refused if write not in writes]

    # ---- commit and abort

    def end(self, command: EndTransaction, index: int, now: int) -> Commit | Refused | None:
        """Commit or abort the transaction; for a commit, return the `Transact` command to apply."""
        holder = command.producer
        self.losses.before_end(holder, commits=command.commits)
        self._producers.resume(holder, now)
        state = self._producers.transaction(holder)
        if isinstance(state, Refused):
            return state
        if command.is_begun and state is not TransactionState.OPEN:
            self._open(holder, now)  # it has no writes
        elif command.commits and state is TransactionState.COMMITTED:
            return None  # a retry after a lost response
        transaction = self.drop(holder[0])
        self._producers[holder[0]].has_writes = False
        if not command.commits:
            # Some clients advance their sequence for batches that were refused or never sent.
            refused = self._producers.mark_transaction(holder, TransactionState.ABORTED, now)
            if refused is None:
                self._producers[holder[0]].gaps_before = index
            return refused
        # If it is empty and began under an earlier leader, its writes may never have been logged.
        if transaction is None or not (transaction.size or transaction.staged or command.is_begun):
            return TransactionEnded("its transaction is lost: begin it again", state=state.name)
        if transaction.failure is not None or transaction.refused:
            detail = "one of its writes was refused and not retried"
            self.losses.report(transaction, LossReason.WRITE_REFUSED, detail)
            return TransactionEnded(detail, state=state.name)
        at = command.timestamp
        appends = [replace(each, timestamp=at) for each in transaction.all_appends()]
        commits = [replace(each, timestamp=at) for each in transaction.commits]
        staging_ids = {name: each.staging_id for name, each in transaction.staged.items()}
        transact = Transact(appends, commits, None, b"", at, producer=holder)
        return Commit(transact, staging_ids, transaction)

    def expire(self, now: int) -> None:
        """Drop the transactions that have timed out at log time `now`."""
        for transaction in [each for each in self.by_producer.values() if each.ends_at <= now]:
            producer_id = transaction.producer_id
            if producer_id in self._producers:
                detail = f"it exceeded its timeout of {self._timeout_of(producer_id)} ms"
                self._lose(producer_id, LossReason.TIMEOUT, detail)
            else:  # below feature level 9, an evicted producer's transaction stays until now
                self.drop_for_producer(producer_id)
        self.due_at = min((each.ends_at for each in self.by_producer.values()), default=math.inf)

    def drop_writes_to_deleted_streams(self) -> None:
        """Keep only the writes that a commit just before the deletion would have left."""
        for transaction in self.by_producer.values():
            if deleted := {name for name in transaction.streams() if name not in self._streams}:
                self.size -= transaction.size
                transaction.drop_writes(deleted)
                self.size += transaction.size
                self._on_staging_dropped()

    def drop_for_stream(self) -> None:
        """Drop the transactions that use a deleted stream; only below feature level 10."""
        for transaction in list(self.by_producer.values()):
            if deleted := [name for name in transaction.streams() if name not in self._streams]:
                detail = f"the stream {min(deleted)} was deleted"
                self._lose(transaction.producer_id, LossReason.TOPIC_DELETED, detail)

    def drop_for_producer(self, producer_id: int) -> None:
        """Drop the transaction of a producer that has been evicted, or fenced by a new epoch."""
        producer = self._producers.find(producer_id)
        # A fence without a name remains when the name's next holder gets a new id.
        if producer is not None and (producer_id in self._producers or producer.name is None):
            detail = "another producer registered with its transactional id"
            self.losses.defer(self.drop(producer_id), producer.epoch - 1, LossReason.FENCED, detail)
        else:
            detail = "its producer was evicted at the limit producers or producer_streams_in_all"
            self._lose(producer_id, LossReason.EVICTED, detail)

    def drop_for_group(self, command: PutGroup, generation_before: int) -> None:
        """Drop the transactions of members from which the applied `command` has taken over.

        A new owner waits for such a transaction's offsets (KIP-447). But Kafka Streams first
        restores its state up to the changelog's end, which here omits open transactions. If the
        transaction could still commit, it would get the new offsets with the old state.
        """
        for producer_id, committers in list(self._committers.items()):
            commits = self.by_producer[producer_id].commits
            for group, member in committers:
                streams = (each.stream for each in commits if each.group == command.name)
                if group == command.name and (
                    member.member in command.displaced
                    or self._group_metadata.has_successor(group, member, streams, generation_before)
                ):
                    detail = f"another member of the group {group} took over its partitions"
                    self._lose(producer_id, LossReason.TAKEOVER, detail)
                    break

    def drop_all(self) -> None:
        """Drop every open transaction: a restored or recovered state may lack some writes."""
        for producer_id in list(self.by_producer):
            self.drop(producer_id)

    def _lose(self, producer_id: int, reason: LossReason, detail: str) -> None:
        self.losses.report(self.drop(producer_id), reason, detail)

    def drop(self, producer_id: int) -> OpenTransaction | None:
        transaction = self.by_producer.pop(producer_id, None)
        self._committers.pop(producer_id, None)
        self.size -= transaction.size if transaction is not None else 0
        if transaction is not None and transaction.staged:
            self._on_staging_dropped()
        return transaction

    # ---- the checkpoint

    def dump(self) -> list[OpenTransaction]:
        return [
            replace(each, appends=[*each.appends], commits=[*each.commits], staged={**each.staged})
            for each in self.by_producer.values()
        ]

    def load(self, transaction: OpenTransaction) -> None:
        self.drop(transaction.producer_id)
        self.by_producer[transaction.producer_id] = transaction
        self.size += transaction.size
        self.due_at = min(self.due_at, transaction.ends_at)

    def dump_committers(self) -> list[tuple[int, str, Committer]]:
        return [(number, *each) for number, known in self._committers.items() for each in known]

    def load_committers(self, rows: list[tuple[int, str, Committer]]) -> None:
        """Add the members of transactions that are loaded."""
        for producer_id, group, member in rows:
            if producer_id in self.by_producer:
                self._committers.setdefault(producer_id, {})[group, member] = None


def _too_large_refusal(things: str, most: int) -> LimitReached:
    # Not a batch-too-large error: some clients would split the batch and send it again.
    detail = f"a transaction of more than {most} {things}"
    return LimitReached(detail, limit="kafka_transaction", limit_count=most)
