"""The hooks by which a test node applies each `RequestFault`.

Writes are intercepted where the leader queues their commands, which all protocols share. A follower
that is held back stores entries as usual, so appends keep their majority, but does not learn that
they are committed.
"""

from __future__ import annotations

import asyncio
import copy
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from ..node.http.request import Request, wait_for_consistency
from ..node.requests.queries import LevelQuery
from ..replication.api.writes import Writes
from ..replication.engine.batcher import OnOutcome, PendingCommand
from ..replication.engine.engine import Engine
from ..replication.engine.guards import Verdict
from ..replication.engine.reports import Reports
from ..replication.errors import OutcomeUnknown
from ..replication.model.partitions import base_stream_name
from ..replication.model.types import Append
from ..replication.raft.messages import AppendEntries, CommitNotice, Message
from ..replication.state.commands import (
    AppendBatch,
    Command,
    CommitOffset,
    EndTransaction,
    Transact,
    WorkJobs,
)
from .request_fault import (
    APPEND,
    BEFORE_COMMIT,
    COMMIT,
    HOLD_BACK,
    LOSE_APPENDS,
    LOSE_RESPONSES,
    RequestFault,
)

_PRODUCERS_MAX: Final = 10_000
_true_submit: Final = Engine.submit
_true_receive: Final = Engine.receive
_true_admit_vector: Final = Writes._admit_vector
_true_is_behind: Final = Reports._is_behind


class Effects(NamedTuple):
    """The streams to which a command appends, and the groups whose progress it commits."""

    streams: Sequence[str] = ()
    groups: Sequence[str] = ()

    def concern(self, fault: RequestFault) -> bool:
        topics = map(base_stream_name, self.streams)
        return fault.group in self.groups or fault.stream in (*self.streams, *topics)


faults: Final[list[RequestFault]] = []
"""This node's faults, oldest first."""
_last_transactions: Final[dict[int, Effects]] = {}
"""The effects of each Kafka producer's last transaction, for retries of its commit."""


def _active(*kinds: str) -> list[RequestFault]:
    return [fault for fault in faults if fault.kind in kinds and fault.is_active]


# ---- writes


def _effects_of(engine: Engine, command: Command) -> Effects:
    match command:
        case AppendBatch():
            return Effects(streams=[command.stream])
        case CommitOffset() | WorkJobs(done=[_, *_]):
            return Effects(groups=[command.group])
        case Transact():
            groups = [commit.group for commit in command.commits]
            groups += [jobs.group for jobs in command.jobs]
            return Effects([append.stream for append in command.appends], groups)
        case EndTransaction(commits=True):
            return _effects_of_transaction(engine, command.producer[0])
    return Effects()


def _effects_of_transaction(engine: Engine, producer_id: int) -> Effects:
    if transaction := engine.machine.open_transactions.by_producer.get(producer_id):
        if len(_last_transactions) >= _PRODUCERS_MAX:
            del _last_transactions[next(iter(_last_transactions))]
        streams = [*transaction.staged, *(append.stream for append in transaction.appends)]
        groups = [commit.group for commit in transaction.commits]
        _last_transactions[producer_id] = Effects(streams, groups)
    return _last_transactions.get(producer_id, Effects())


def _admit_vector(
    writes: Writes, appends: Sequence[Append], on_outcome: OnOutcome
) -> PendingCommand | None:
    """Split vectors while there are faults, which must not affect the appends of other streams."""
    if faults and len(appends) > 1:
        return None
    return _true_admit_vector(writes, appends, on_outcome)


def _submit(engine: Engine, pending: PendingCommand) -> None:
    effects = _effects_of(engine, pending.commands[0])
    for fault in filter(effects.concern, _active(BEFORE_COMMIT)):
        if fault.reach_moment():
            _drop(fault, pending)
            return
    if fault_of_stream := next(filter(effects.concern, _active(LOSE_APPENDS)), None):
        _drop(fault_of_stream, pending)
        return
    for fault in filter(effects.concern, _active(LOSE_RESPONSES)):
        pending = _intercept(pending, partial(_hide_outcome, fault))
    for fault in filter(effects.concern, _active(COMMIT, APPEND)):
        pending = _intercept(pending, partial(_interrupt_if_stored, fault))
    _true_submit(engine, pending)


def _drop(fault: RequestFault, pending: PendingCommand) -> None:
    fault.mark_met()
    pending.proposed = True  # a timeout must not report that nothing was written
    asyncio.get_running_loop().call_soon(pending.resolve, _unknown_outcome(fault))


def _intercept(pending: PendingCommand, convert: Callable[[Any], Any]) -> PendingCommand:
    """Return a copy that is proposed even if its client leaves, and whose outcome is converted."""
    detached = copy.copy(pending)
    detached._on_outcome = lambda outcome: pending.resolve(convert(outcome))
    pending.proposed = True
    return detached


def _hide_outcome(fault: RequestFault, outcome: Any) -> Any:
    """Replace the outcome of the first append that is stored, and all later outcomes."""
    if outcome is Verdict.RECHECK or not (_is_stored(outcome) or fault.was_met):
        return outcome
    fault.mark_met()
    return _unknown_outcome(fault)


def _interrupt_if_stored(fault: RequestFault, outcome: Any) -> Any:
    if _is_stored(outcome):
        fault.reach_moment()
    return outcome


def _is_stored(outcome: Any) -> bool:
    result = outcome[0] if isinstance(outcome, list) and outcome else outcome
    return result is not Verdict.RECHECK and not isinstance(result, Exception)


def _unknown_outcome(fault: RequestFault) -> OutcomeUnknown:
    return OutcomeUnknown(f"the outcome is unknown, because of the test's {fault.description}")


# ---- reads


def _receive(engine: Engine, peer: str, message: Message) -> None:
    core = engine.core
    if isinstance(message, AppendEntries | CommitNotice) and core.synced:
        is_news = message.commit_index > core.commit_index()
        for fault in _active(HOLD_BACK) if is_news else ():
            message = replace(message, commit_index=core.commit_index())
            if any(core.subscribers):
                fault.mark_met()
    _true_receive(engine, peer, message)


def _is_behind(reports: Reports, peer: str, before: float) -> bool:
    """Keep a node that is held back fit; after 5 s it would send its readers away."""
    return not _active(HOLD_BACK) and _true_is_behind(reports, peer, before)


async def _wait_for_consistency(request: Request, query: LevelQuery) -> None:
    for fault in _active(HOLD_BACK):
        if not request.context.live_replica().status.is_leader:
            fault.mark_met()
    await wait_for_consistency(request, query)


def hooks() -> list[tuple[Any, str, Any]]:
    """Return the attributes to replace, each with its owner, name and new value."""
    read_handlers = [
        module
        for name, module in sys.modules.items()
        if name.startswith("cute_logger.node.") and "wait_for_consistency" in vars(module)
    ]
    return [
        (Writes, "_admit_vector", _admit_vector),
        (Engine, "submit", _submit),
        (Engine, "receive", _receive),
        (Reports, "_is_behind", _is_behind),
        *((module, "wait_for_consistency", _wait_for_consistency) for module in read_handlers),
    ]
