"""Deliberate bugs in groups, leases and transactions."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from cute_logger.replication.api.reads import Reads
from cute_logger.replication.errors import ConditionFailed, LeaseLost, Refused
from cute_logger.replication.state.commands import AcquireLease, CommitOffset, Transact
from cute_logger.replication.state.groups import GroupMeta, GroupTable, Lease
from cute_logger.replication.state.handlers import transactions
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.packed_keys import EncodedRows
from cute_logger.replication.state.producers import ProducerTable, TransactionState
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.state.transactions import DryRun, TransactionTable
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.registry import ONE_APPENDER, mutation

RECREATIONS = replace(ONE_APPENDER, name="recreations", has_operator=True)
CONSUMERS = Mode(
    "consumers",
    {"kill_leader": 1, "transfer": 1},
    fault_every_s=2.0,
    think_s=0.05,
    appenders=1,
    readers=0,
    consumers=12,
    claimers=0,
    workers=0,
    duration_s=20.0,
    has_indexes=False,
    has_operator=False,
    varies=False,
)
"""A mode with enough consumers that they compete with each other."""


def _forgive(patch: pytest.MonkeyPatch, kind: type[Refused]) -> None:
    """Disable this reason for refusing commits."""
    original = GroupTable.refusal_of

    def refusal_of(self: GroupTable, commit: CommitOffset, next_offset: int) -> Refused | None:
        refusal = original(self, commit, next_offset)
        return None if isinstance(refusal, kind) else refusal

    patch.setattr(GroupTable, "refusal_of", refusal_of)


@mutation("a fenced lease still commits", "GroupTable.refusal_of", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    _forgive(patch, LeaseLost)


@mutation("a late commit takes the offset back", "GroupTable.refusal_of", CONSUMERS, is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    _forgive(patch, ConditionFailed)


@mutation("a lease is given while somebody holds it", "GroupTable.acquire", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = GroupTable.acquire

    def acquire(self: GroupTable, command: AcquireLease, *where: Any) -> Any:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(GroupTable, "left_ms", lambda self, lease, since_ms=0: 0)
            return original(self, command, *where)

    patch.setattr(GroupTable, "acquire", acquire)


@mutation("an expired lease is never given on", "GroupTable.left_ms", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    def left_ms(self: GroupTable, lease: Lease, since_ms: int = 0) -> int:
        return 1

    patch.setattr(GroupTable, "left_ms", left_ms)


@mutation("positions are not in the checkpoint", "GroupTable.dump", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(GroupTable, "load", lambda self, rows: None)


@mutation("the leases' counter is not in the checkpoint", "GroupTable.meta", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = GroupTable.meta

    def meta(self: GroupTable) -> GroupMeta:
        return msgspec.structs.replace(original(self), next_lease=1)

    patch.setattr(GroupTable, "meta", meta)


@mutation("positions outlive their stream", "GroupTable.forget_stream", "calm", is_rare=True)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(GroupTable, "forget_stream", lambda self, stream: None)


@mutation(
    "a commit counts in the next stream of the name",
    "Stream.id_mismatch_refusal",
    CONSUMERS,
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Stream, "id_mismatch_refusal", lambda self, stream_id: None)


@mutation("a read goes on in the next stream of the name", "Reads.find", RECREATIONS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Reads.find
    patch.setattr(Reads, "find", lambda self, name, stream_id=None: original(self, name))


@mutation("a transaction is done up to what is refused", "transactions.transact", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = transactions.transact

    def transact(self: StateMachine, command: Transact, index: int, term: int) -> Any:
        result = original(self, command, index, term)
        if isinstance(result, Refused) and result.facts.get("part") == "commits":
            for append in command.appends:
                self.writer.write(self.streams[append.stream], append, index, term)
        return result

    patch.setitem(StateMachine._HANDLERS, Transact, transact)


@mutation("transactions' keys are not in the checkpoint", "TransactionTable.encoded", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TransactionTable, "encoded", lambda self: EncodedRows())


@mutation("a transaction's key is not looked at", "TransactionTable.find_duplicate", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TransactionTable, "find_duplicate", lambda self, command, streams, now: None)


@mutation(
    "a transaction's parts do not see those before them",
    "DryRun._next_offset",
    "calm",
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DryRun, "_next_offset", lambda self, stream: stream.next_offset)


@mutation("conditions in a transaction are ignored", "DryRun._check_append", CONSUMERS)
def _(patch: pytest.MonkeyPatch) -> None:
    original = DryRun._check_append

    def append(self: DryRun, command: Any) -> Refused | None:
        refusal = original(self, command)
        return None if isinstance(refusal, ConditionFailed) else refusal

    patch.setattr(DryRun, "_check_append", append)


@mutation(
    "a transaction is committed again after it has ended",
    "ProducerTable.refusal_of_end",
    "network",
    is_rare=True,
)
def _(patch: pytest.MonkeyPatch) -> None:
    def refusal_of_end(self: ProducerTable, holder: tuple[int, int]) -> Refused | None:
        state = self.transaction(holder)
        return state if isinstance(state, Refused) else None

    patch.setattr(ProducerTable, "refusal_of_end", refusal_of_end)


@mutation(
    "a producer's former epoch may still commit",
    "ProducerTable.transaction",
    "crashes",
)
def _(patch: pytest.MonkeyPatch) -> None:
    def transaction(self: ProducerTable, holder: tuple[int, int]) -> TransactionState | Refused:
        return self._producers[holder[0]].transaction

    patch.setattr(ProducerTable, "transaction", transaction)
