"""The replicated state machine: streams, producers, idempotency keys, groups, and the one function
that changes them.

`apply` runs on the event loop and only in memory: it decides (is it a repeat? then limits, then
conditions), numbers the records, builds the batch and says whether it begins a segment. The batch's
bytes go to the stream's file later, in `StreamFiles`; until then they are served from `Recent`, and
after a crash the write-ahead log brings them back.

Deterministic: no clock, no randomness, no set order, no local setting takes part in a decision.
Total: whatever a committed entry holds, the answer is a result or a refusal, never an exception.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from ...storage.batches.batch import build_batch
from ..errors import (
    Refused,
    unknown_stream,
)
from ..kafka_ids import kafka_base
from ..raft.members import Config
from ..types import Receipt, TransactionReceipt
from . import settings as policy
from .commands import (
    AcquireLease,
    AddPartitions,
    AlterStream,
    AppendBatch,
    Command,
    CommitOffset,
    CompactStream,
    CreateIndex,
    CreateStream,
    CreateToken,
    DeleteGroup,
    DeleteStream,
    DeleteToken,
    DropIndex,
    EndSegment,
    EndTransaction,
    ForgetOffset,
    HoldBatch,
    HoldOffsets,
    InitCluster,
    MarkTransaction,
    OfferJobs,
    PutGroup,
    RaiseLevel,
    RefuseParts,
    RegisterProducer,
    ReleaseLease,
    Tick,
    Transact,
    TrimStream,
    WorkJobs,
    decode_commands,
)
from .dedupe import Appended
from .file_work import FileWork
from .group_work import GroupWork
from .kafka.parts import Commit
from .producers import KAFKA_EPOCH_MAX, TransactionState
from .recent import Recent
from .repeats import FirstReceipt, receipt, repeat_of, transaction_receipt
from .sides.side_work import SideWork
from .stream import Stream
from .stream_work import StreamWork
from .tokens import TokenTable
from .transactions import Transacted, TransactionTable, Trial

STEP_BACK_MS_MAX = 10_000
"""Largest lag of a new leader's clock for which a stream's stamps stand still instead of going
back. Beyond it they do go back: a clock was wrong.
"""
_NO_SIDES: Mapping[str, int] = MappingProxyType({})


class StateMachine(SideWork):
    """All of the replicated state."""

    def __init__(self, recent: Recent, unwritten_bytes_max: int) -> None:
        super().__init__(recent, unwritten_bytes_max)
        self.applied_index = 0
        self.applied_term = 0
        self.members: Config | None = None
        """The members as of the applied index; None until the log names some."""
        self.members_index = 0
        self.transactions = TransactionTable()
        self.tokens = TokenTable()
        self.batch_number = 0
        """The number that the next batch gets within its entry; 0 below feature level 6."""

    def apply(self, index: int, term: int, command: memoryview | None) -> list[Any]:
        """Apply one committed entry and return one result or refusal per command."""
        results = []
        self.batch_number = 0
        for item in decode_commands(command) if command is not None else ():
            if self.feature_level < 2:
                self.log_time = max(self.log_time, item.timestamp)
            # Repeats come first: an append that is there stays a success, whatever changed since.
            repeat = self.repeat_of(item)
            done = repeat or self._HANDLERS[type(item)](self, item, index, term)
            results.append(done)
        self.applied_index, self.applied_term = index, term
        if self._has_unused_sides:
            self.forget_unused_sides()
        return results

    def settle(self, index: int, config: Config) -> None:
        """Take `config` as the members; its entry, at Raft index `index`, is applied next."""
        self.members, self.members_index = config, index

    def fork(self, index: int, term: int, timestamp: int) -> None:
        """Note that another cluster may have gone on from here; `index` is applied next."""
        if self.feature_level < 6:
            return
        self.producers.fork(index)
        self.held.lose_all()
        # Kafka's consumers join again, and so go back to the offsets that this data has.
        for group in list(self.rosters.by_group):
            self.rosters.forget(group)
        for name, stream in self.streams.items():
            epoch = self.first_epochs.of(name, timestamp)
            stream.epochs = stream.epochs.forked(term, epoch, stream.next_offset)

    def repeat_of(self, command: Command) -> FirstReceipt | Refused | None:
        """Return the answer to `command` if it repeats or clashes with an earlier one."""
        return repeat_of(
            command,
            self.streams,
            self.producers,
            self.transactions,
            cluster_id=self.cluster_id,
            log_time=self.log_time,
        )

    def _append(self, command: AppendBatch, index: int, term: int) -> Receipt | Refused:
        stream = self.streams.get(command.stream)
        if stream is None:
            return unknown_stream(command.stream)
        refusal = stream.refusal_of(command, stream.next_offset)
        if refusal is not None:
            return refusal
        appended = self.write(stream, command, index, term)
        if command.key is not None:
            stream.keys.remember(command.key, appended, self.log_time)
        return receipt(stream.name, stream.identity, appended, duplicate=False)

    def write(self, stream: Stream, command: AppendBatch, index: int, term: int) -> Appended:
        """Append a batch for which there is no refusal."""
        is_timed = self.feature_level >= 2
        last, timestamp = stream.last_timestamp or 0, command.timestamp
        if timestamp < last and (not is_timed or last - timestamp <= STEP_BACK_MS_MAX):
            timestamp = last
        at = self.log_time if is_timed else timestamp
        newest = command.max_timestamp
        producer_id, epoch, sequence = command.producer or (None, 0, 0)
        # A commit notes a link just before its batch. The codec does not tell: commands name any.
        is_link = stream.links and stream.links[-1].base_offset == stream.next_offset
        batch = build_batch(
            command.body,
            count=0 if is_link else command.count,
            span=command.count,
            base_offset=stream.next_offset,
            timestamp=timestamp,
            max_timestamp=timestamp if newest is None else max(timestamp, newest),
            term=term,
            index=index,
            producer_id=producer_id,
            producer_epoch=epoch,
            sequence=sequence,
            chain=stream.chain,
            codec=command.codec,
            number=self.batch_number,
        )
        if self.feature_level >= 6:
            stream.epochs = stream.epochs.written(term, batch.base_offset)
            self.batch_number += 1
        begins_segment = stream.add(batch, at, index if self.feature_level >= 6 else 0)
        if begins_segment:
            self._drop(stream)
        self.recent.add(stream.id, batch)
        self.unwritten[stream.id].add(batch, begins_segment=begins_segment)
        self.unwritten_bytes += batch.size
        self.changed.add(stream.name)
        appended = Appended(
            batch.base_offset, batch.span, timestamp, term, index, command.digest, at, epoch
        )
        if command.producer is not None:
            self.producers.remember(command.producer, stream.id, appended, self.log_time)
        return appended

    def refusal_of_transaction(self, command: Transact, term: int) -> Refused | None:
        """Return the refusal that the transaction would get now; nothing is changed."""
        trial = Trial(self.streams, self.producers, self.groups, self.positioned)
        return trial.refusal_of(command, term)

    def _transact(
        self, command: Transact, index: int, term: int, sides: Mapping[str, int] = _NO_SIDES
    ) -> TransactionReceipt | Refused:
        """Write all or nothing. An append to a stream in `sides` stands for that side's batches."""
        self.groups.tick(self._lease_time(command))
        refusal = self.refusal_of_transaction(command, term)
        if refusal is not None:
            return refusal
        appended = [
            self._link(sides[part.stream], part, index, term)
            if part.stream in sides
            else self.write(self.streams[part.stream], part, index, term)
            for part in command.appends
        ]
        committed = [
            self.groups.commit(
                part, self.positioned(part.stream) or self.streams[part.stream], index, term
            )
            for part in command.commits
        ]
        self._finish_jobs(command.jobs, command.timestamp)
        done = Transacted.of(command, self.streams, appended, committed, self.log_time, term, index)
        if command.key is not None:
            self.transactions.remember(command.key, done)
        if command.producer is not None:
            self.producers.mark(command.producer, TransactionState.COMMITTED, self.log_time)
        return transaction_receipt(command, done, self.cluster_id, duplicate=False)

    def _delete(self, command: DeleteStream, index: int, term: int) -> Refused | None:
        refusal = self._delete_stream(command, index, term)
        self.held.lose_without_stream()
        self._note_unused_sides()
        return refusal

    def _compact(self, command: CompactStream, index: int, term: int) -> bool | Refused:
        """Replace the run's segments; False if they changed since the leader looked at them."""
        stream = self.streams.get(command.name)
        if stream is None or command.stream_id != stream.id:
            return unknown_stream(command.name)
        if command.run is not None and command.run.side:
            return self._settle_link(stream, command.run)
        if not policy.compacts(stream.config) or policy.is_immutable(stream.config):
            return False
        if command.run is not None:
            if command.run.end_offset > stream.settled_until:
                return False
            if not stream.segments.replace(command.run):
                return False
            self.compactions.append((stream.id, command.run))
            self._drop(stream)
        stream.cleaned(command.cleaned_until, self.log_time)
        return True

    def _register(
        self, command: RegisterProducer, index: int, term: int
    ) -> tuple[int, int] | Refused:
        if self.feature_level < 5:
            return self.producers.register(command.name, self.log_time)
        base = kafka_base(self.cluster_id) if command.is_kafka and self.feature_level >= 6 else 0
        holder = self.producers.register(
            command.name, self.log_time, command.held, epoch_max=KAFKA_EPOCH_MAX, base=base
        )
        if self.feature_level >= 6 and not isinstance(holder, Refused):
            producer = self.producers[holder[0]]
            producer.timeout_ms = command.transaction_ms
            if producer.transaction is TransactionState.NONE:  # else this is a repeat
                self.held.drop(holder[0])
        return holder

    def _mark_transaction(self, command: MarkTransaction, index: int, term: int) -> Refused | None:
        state = TransactionState.OPEN if command.is_open else TransactionState.ABORTED
        return self.producers.mark(command.producer, state, self.log_time)

    def _hold_batch(self, command: HoldBatch, index: int, term: int) -> Refused | None:
        return self.held.hold_batch(command, index, term, self.log_time)

    def _hold_offsets(self, command: HoldOffsets, index: int, term: int) -> Refused | None:
        return self.held.hold_offsets(command, self.log_time)

    def _refuse_parts(self, command: RefuseParts, index: int, term: int) -> None:
        self.held.refuse(command, self.log_time)

    def _end_transaction(
        self, command: EndTransaction, index: int, term: int
    ) -> TransactionReceipt | Refused | None:
        ended = self.held.end(command, index, self.log_time)
        if isinstance(ended, Commit):
            return self._transact(ended.command, index, term, ended.sides)
        return ended

    def _create_token(self, command: CreateToken, index: int, term: int) -> Refused | None:
        return self.tokens.create(command.token, command.timestamp, self.feature_level)

    def _delete_token(self, command: DeleteToken, index: int, term: int) -> Refused | None:
        return self.tokens.delete(command.name)

    def _init_cluster(self, command: InitCluster, index: int, term: int) -> str:
        if self.cluster_id is None:
            self.cluster_id = command.cluster_id
            for stream in self.streams.values():
                stream.belong_to(command.cluster_id)
        return self.cluster_id

    def _tick(self, command: Tick, index: int, term: int) -> None:
        self.log_time = max(self.log_time, command.timestamp)
        if self.log_time >= self.held.due_at:
            self.held.expire(self.log_time)

    def _begin_log_time(self, now: int) -> None:
        """Start log time at `now`, and move back what a fast clock dated later, so that it ages."""
        self.log_time = now
        self.producers.date_back(now)
        self.transactions.date_back(now)
        for stream in self.streams.values():
            stream.date_back(now)
            if stream.log_start_offset == stream.next_offset:
                # Level 1 keeps the newest segment even if all its records are trimmed.
                self._drop(stream, keeps_newest=False)
                self._trim_files(stream)

    def _raise_level(self, command: RaiseLevel, index: int, term: int) -> int:
        if self.feature_level < 2 <= command.level:
            self._begin_log_time(command.timestamp)
        if self.feature_level < 6 <= command.level:
            self._raise_streams(command.timestamp)
            self.batch_number = 1  # behind this entry's batches from below the level
            self.bound_indexes(index)
        self.set_feature_level(max(self.feature_level, command.level))
        return self.feature_level

    _HANDLERS: dict[type[Command], Callable[..., Any]] = {  # noqa: RUF012
        AppendBatch: _append,
        CreateStream: StreamWork._create_stream,
        DeleteStream: _delete,
        RegisterProducer: _register,
        InitCluster: _init_cluster,
        RaiseLevel: _raise_level,
        Tick: _tick,
        TrimStream: StreamWork._trim_stream,
        AlterStream: StreamWork._alter_stream,
        CommitOffset: GroupWork._commit,
        AcquireLease: GroupWork._acquire,
        ReleaseLease: GroupWork._release,
        DeleteGroup: GroupWork._delete_group,
        Transact: _transact,
        CompactStream: _compact,
        CreateIndex: StreamWork._create_index,
        DropIndex: StreamWork._drop_index,
        CreateToken: _create_token,
        DeleteToken: _delete_token,
        EndSegment: FileWork._end_segment,
        OfferJobs: GroupWork._offer_jobs,
        WorkJobs: GroupWork._work_jobs,
        AddPartitions: StreamWork._add_partitions,
        MarkTransaction: _mark_transaction,
        ForgetOffset: GroupWork._forget_offset,
        PutGroup: GroupWork._put_group,
        HoldBatch: _hold_batch,
        HoldOffsets: _hold_offsets,
        RefuseParts: _refuse_parts,
        EndTransaction: _end_transaction,
    }
