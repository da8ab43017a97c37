"""A reference model of groups, leases and transactions.

The model receives every entry once, in log order, with the state machine's result. It implements
the rules in their simplest form, without the machine's tables, and reports where the two disagree:

- A commit under a lease is accepted until a newer lease is granted for its group and stream; it
  never moves the offset back.
- A commit without a lease is accepted unless there is an unexpired lease.
- A commit that names a stream id is refused in another stream of the same name.
- A lease is granted to one member at a time, with a larger id than all before it.
- A transaction is atomic, each part is validated after the earlier ones, and it takes effect once
  per idempotency key.
- A producer's transaction is committed if it is open, and the producer has the newest epoch.
- Producer ids are never reused.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from cute_logger.replication.errors import (
    BeyondHighWatermark,
    ConditionFailed,
    IdempotencyConflict,
    LeaseLost,
    ProducerFenced,
    RecordTooLarge,
    Refused,
    StreamReplaced,
    TransactionEnded,
    UnknownGroup,
    UnknownStream,
)
from cute_logger.replication.model.types import LeasedJobs, Receipt, TransactionReceipt
from cute_logger.replication.state.commands import (
    AcquireLease,
    AlterStream,
    AppendBatch,
    Command,
    CommitOffset,
    CreateStream,
    DeleteGroup,
    DeleteStream,
    MarkTransaction,
    OfferJobs,
    RaiseLevel,
    RegisterProducer,
    ReleaseLease,
    Tick,
    Transact,
    WorkJobs,
)
from cute_logger.replication.state.groups import GroupTable
from cute_logger.replication.state.stream import RECORD_BYTES_MAX
from cute_logger.replication.state.transaction_state import TransactionState

from .job_model import GROUP, STREAM, JobModel
from .kafka_model import KafkaCommand, KafkaModel

GroupCommand = CommitOffset | AcquireLease | ReleaseLease | OfferJobs | WorkJobs
GroupAndStream = tuple[str, str]
Verdict = type[Refused] | None
"""The type of refusal that the model expects for a command; None if it must succeed."""


@dataclass(frozen=True, slots=True)
class ModelPosition:
    """A group's committed offset and lease in one stream."""

    offset: int | None = None
    lease: int | None = None
    member: str = ""
    expires_at: int = 0


_NOTHING = ModelPosition()


class GroupModel:
    """The expected state of groups, leases and producers, derived from the commands alone.

    It keeps each position's history by Raft index, so a node can be checked at any applied index.
    It also feeds the job model and the Kafka model.
    """

    def __init__(self, violate: Callable[[str, str], None]) -> None:
        self.committed: set[tuple[int, str, str, int]] = set()
        """Every accepted commit: Raft index, group, stream, offset."""
        self.jobs = JobModel(violate)
        self.kafka = KafkaModel(violate)
        self._violate = violate
        self._held: dict[GroupAndStream, ModelPosition] = {}
        self._past: defaultdict[GroupAndStream, list[tuple[int, ModelPosition | None]]] = (
            defaultdict(list)
        )
        """The history of each group and stream, as (Raft index, state)."""
        self._ends: dict[str, int] = {}
        """The next offset of each existing stream."""
        self._ids: dict[str, str] = {}
        """The id of each stream, as returned to its creator."""
        self._limits: dict[str, int] = {}
        """The record size limit in bytes of each stream whose limit was altered."""
        self._done: dict[str, tuple[int, bytes]] = {}
        """The Raft index and digest of each transaction with an idempotency key."""
        self._epochs: dict[int, int] = {}
        """The newest epoch of each producer."""
        self._transactions: dict[tuple[int, int], TransactionState] = {}
        """The state of the newest transaction, by producer and epoch."""
        self._lease = 0
        self._producer = 0
        """The highest producer id issued so far; `_lease` is the highest lease number."""
        self._time_ms = 0
        self._stamped_ms: int | None = None
        self._log_ms: int | None = None
        """The time of the newest `Tick` in ms; None before the first."""
        self._index = 0

    def continue_after(self, lost: GroupModel) -> None:
        """Continue after a restore: clients still hold the `lost` cluster's leases and ids."""
        self._lease, self._producer = lost._lease, lost._producer
        self.kafka.on_restored()
        self._transactions = dict.fromkeys(self._transactions, TransactionState.OPEN)

    def check_node(self, where: str, index: int, table: GroupTable) -> None:
        """Check a node's groups against the model as of Raft index `index`."""
        shown = {
            (group, stream): (position.offset, position.lease and position.lease.id)
            for group, stream, position in table.position_table.rows()
        }
        due = {
            pair: (held.offset, held.lease)
            for pair in self._past
            if (held := self._position_at(pair, index)) is not None
        }
        if shown != due:
            self._violate("groups differ", f"{where} at {index}: {shown} instead of {due}")

    def _position_at(self, pair: GroupAndStream, index: int) -> ModelPosition | None:
        past = self._past[pair]
        at = bisect_right(past, index, key=lambda each: each[0])
        return past[at - 1][1] if at else None

    def on_applied(self, index: int, command: Command, result: Any) -> Command:
        """Check a command's result against the model, and return the command.

        For a Kafka commit, return the equivalent `Transact` command instead.
        """
        self._index = index
        if isinstance(command, KafkaCommand):
            command = self.kafka.on_applied(command, result, self._log_ms or 0) or command
        self._check_result(command, result)
        return command

    def _check_result(self, command: Command, result: Any) -> None:
        if isinstance(command, Tick):
            self._log_ms = max(command.timestamp, self._log_ms or 0)
        elif isinstance(command, RaiseLevel):
            self._log_ms = command.timestamp if self._log_ms is None else self._log_ms
            self.kafka.on_level_raised(command.level)
        elif isinstance(command, CreateStream | DeleteStream | AlterStream):
            if not isinstance(result, Refused):
                self._apply_change(command, result)
        elif isinstance(command, AppendBatch):
            self._on_appended(command, result)
        elif isinstance(command, Transact):
            self._transact(command, result)
        elif isinstance(command, RegisterProducer) and isinstance(result, tuple):
            self._on_registered(*result)
        elif isinstance(command, MarkTransaction):
            self._mark_transaction(command, result)
        elif isinstance(command, DeleteGroup):
            self._tick(command.timestamp)
            self._delete(command, result)
        elif isinstance(command, GroupCommand):
            if command.stream not in self._ends:
                self._expect(UnknownStream, result, "refused for no reason")
                return
            self._tick(command.timestamp)
            self._apply_command(command, result)

    def _apply_change(
        self, command: CreateStream | DeleteStream | AlterStream, result: Any
    ) -> None:
        if isinstance(command, CreateStream):
            self._ends.setdefault(command.name, 0)
            self._ids[command.name] = result[0].id
        elif isinstance(command, AlterStream):
            self._limits[command.name] = int(command.changes["max.message.bytes"])
        else:
            del self._ends[command.name]
            self.kafka.on_deleted(command.name)
            self._limits.pop(command.name, None)
            for pair in [pair for pair in self._held if pair[1] == command.name]:
                self._put(pair, None)

    def _apply_command(self, command: GroupCommand, result: Any) -> None:
        if isinstance(command, CommitOffset):
            self._expect(self._commit_verdict(command, self._ends), result, _COMMITS)
            if not isinstance(result, Refused):
                self._commit(command)
        elif isinstance(command, AcquireLease):
            self._acquire(command, result)
        elif isinstance(command, ReleaseLease):
            self._release(command, result)
        elif isinstance(command, OfferJobs):
            self.jobs.on_offered(self._index, command, result, self._time_ms)
            self._put((GROUP, STREAM), ModelPosition(self.jobs.offset))
        else:
            self.jobs.check_work(self._index, command, result, self._time_ms)
            self._put((GROUP, STREAM), ModelPosition(self.jobs.offset))

    def _expect(self, verdict: Verdict, result: Any, kind: str) -> None:
        """Report a violation of type `kind` if `result` differs from the expected `verdict`."""
        given = type(result) if isinstance(result, Refused) else None
        if given is not verdict:
            kind = "refused for no reason" if given is not None and verdict is None else kind
            due = verdict.__name__ if verdict is not None else "no refusal"
            self._violate(kind, f"entry {self._index}: {result!r}, due is {due}")

    def _tick(self, timestamp: int) -> None:
        timestamp = timestamp if self._log_ms is None else self._log_ms
        if self._stamped_ms is not None:
            self._time_ms += max(0, timestamp - self._stamped_ms)
        self._stamped_ms = timestamp

    def _put(self, pair: GroupAndStream, held: ModelPosition | None) -> None:
        if held is None or held == _NOTHING:
            self._held.pop(pair, None)
            held = None
        else:
            self._held[pair] = held
        self._past[pair].append((self._index, held))

    def _is_leased(self, held: ModelPosition) -> bool:
        return held.lease is not None and held.expires_at > self._time_ms

    def _commit_verdict(self, commit: CommitOffset, ends: dict[str, int]) -> Verdict:
        held = self._held.get((commit.group, commit.stream), _NOTHING)
        meant = commit.stream_id
        if meant is not None and not self._ids[commit.stream].endswith(f"-{meant}"):
            return StreamReplaced
        if commit.lease is None and self._is_leased(held):
            return LeaseLost
        if commit.lease is not None and commit.lease != held.lease:
            return LeaseLost
        if commit.lease is not None and commit.offset < (held.offset or 0):
            return ConditionFailed
        is_beyond = commit.offset > ends[commit.stream] and not commit.may_be_ahead
        return BeyondHighWatermark if is_beyond else None

    def _commit(self, commit: CommitOffset) -> None:
        pair = (commit.group, commit.stream)
        held = self._held.get(pair, _NOTHING)
        if commit.lease is None:
            held = _NOTHING
        self._put(pair, replace(held, offset=commit.offset))
        self.committed.add((self._index, *pair, commit.offset))

    def _acquire(self, command: AcquireLease, result: Any) -> None:
        pair = (command.group, command.stream)
        held = self._held.get(pair, _NOTHING)
        is_others = self._is_leased(held) and held.member != command.member
        self._expect(LeaseLost if is_others else None, result, "two holders of a lease")
        if isinstance(result, Refused):
            return
        is_renewal = held.lease is not None and held.member == command.member
        if is_renewal and result.lease != held.lease:
            self._violate("a lease changes its number", f"entry {self._index}: {result}")
        if not is_renewal and result.lease <= self._lease:
            self._violate("an old lease is given again", f"entry {self._index}: {result}")
        if result.offset != held.offset:
            text = f"entry {self._index}: {result}, committed is {held.offset}"
            self._violate("committed but lost", text)
        self._lease = max(self._lease, result.lease)
        ends_at = self._time_ms + command.ttl_ms
        self._put(pair, ModelPosition(held.offset, result.lease, command.member, ends_at))

    def _release(self, command: ReleaseLease, result: Any) -> None:
        pair = (command.group, command.stream)
        held = self._held.get(pair, _NOTHING)
        if held.lease is None:
            self._expect(None, result, _COMMITS)
            return
        is_others = command.lease not in (None, held.lease)
        is_others = is_others or command.member not in (None, held.member)
        self._expect(LeaseLost if is_others else None, result, "a lease is taken away")
        if not isinstance(result, Refused):
            self._put(pair, ModelPosition(held.offset))

    def _delete(self, command: DeleteGroup, result: Any) -> None:
        pairs = [pair for pair in self._held if pair[0] == command.name]
        verdict: Verdict = None if pairs else UnknownGroup
        if any(self._is_leased(self._held[pair]) for pair in pairs):
            verdict = LeaseLost
        self._expect(verdict, result, "a lease is taken away")
        if not isinstance(result, Refused):
            for pair in pairs:
                self._put(pair, None)

    def _on_appended(self, command: AppendBatch, result: Any) -> None:
        if isinstance(result, Receipt) and not result.duplicate:
            if result.first_offset != self._ends[command.stream]:
                self._violate("not where the stream ended", f"entry {self._index}: {result}")
            self._ends[command.stream] = result.last_offset + 1
            self.jobs.on_appended(command)

    def _transact(self, command: Transact, result: Any) -> None:
        known = self._done.get(command.key) if command.key is not None else None
        if known is not None:
            self._check_duplicate(command, known, result)
            return
        self._tick(command.timestamp)
        ends = dict(self._ends)
        self._expect(self._transaction_verdict(command, ends), result, "part of a transaction")
        if isinstance(result, TransactionReceipt):
            if result.duplicate or result.index != self._index:
                self._violate("no such transaction before", f"entry {self._index}: {result}")
            for append, receipt in zip(command.appends, result.appends, strict=True):
                self._on_appended(append, receipt)
            for commit in command.commits:
                self._commit(commit)
            for part in command.jobs:
                self.jobs.finish(LeasedJobs(part.lease, part.offsets))
                self._put((GROUP, STREAM), ModelPosition(self.jobs.offset))
            if command.key is not None:
                self._done[command.key] = (self._index, command.digest)
            if command.producer is not None:
                self._transactions[command.producer] = TransactionState.COMMITTED

    def _on_registered(self, producer: int, epoch: int) -> None:
        if producer not in self._epochs and producer <= self._producer:
            self._violate("an old producer is given again", f"entry {self._index}: {producer}")
        self._epochs[producer] = epoch
        self._producer = max(self._producer, producer)

    def _mark_transaction(self, command: MarkTransaction, result: Any) -> None:
        opens = command.is_open
        state = TransactionState.OPEN if opens else TransactionState.ABORTED
        never = TransactionState.OPEN if opens else TransactionState.COMMITTED
        is_possible = self._transactions.get(command.producer) is not never
        verdict = self._producer_verdict(command.producer, is_possible)
        self._expect(verdict, result, "a transaction ends twice")
        if result is None:
            self._transactions[command.producer] = state

    def _producer_verdict(self, producer: tuple[int, int], is_possible: bool) -> Verdict:
        if self._epochs[producer[0]] != producer[1]:
            return ProducerFenced
        return None if is_possible else TransactionEnded

    def _check_duplicate(self, command: Transact, known: tuple[int, bytes], result: Any) -> None:
        index, digest = known
        self._expect(
            None if command.digest == digest else IdempotencyConflict, result, "done twice"
        )
        if isinstance(result, TransactionReceipt) and (
            not result.duplicate or result.index != index
        ):
            self._violate("done twice", f"entry {self._index}, first {index}: {result}")

    def _transaction_verdict(self, command: Transact, ends: dict[str, int]) -> Verdict:
        """Return the refusal expected for a transaction, or None; its appends advance `ends`."""
        if command.producer is not None:
            is_open = self._transactions.get(command.producer) is TransactionState.OPEN
            verdict = self._producer_verdict(command.producer, is_open)
            if verdict is not None:
                return verdict
        for append in command.appends:
            if append.stream not in ends:
                return UnknownStream
            if append.record_bytes_max > self._limits.get(append.stream, RECORD_BYTES_MAX):
                return RecordTooLarge
            if append.if_offset not in (None, ends[append.stream]):
                return ConditionFailed
            ends[append.stream] += append.count
        for commit in command.commits:
            verdict = self._commit_verdict(commit, ends) if commit.stream in ends else UnknownStream
            if verdict is not None:
                return verdict
        if not all(self.jobs.has(part.lease, part.offsets) for part in command.jobs):
            return LeaseLost
        return None


_COMMITS = "a commit that does not count"
