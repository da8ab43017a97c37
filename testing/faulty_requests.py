"""The hooks by which a test node applies the faults of writes, and takes notes on them.

Writes are intercepted where the leader queues their commands, which all protocols share.
"""

from __future__ import annotations

import asyncio
import copy
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from aiohttp import web

from ..client.protocol.wire import BATCHES, LOG, MSGPACK
from ..common.partitions import public_name, topic_of
from ..node.http.app import App
from ..node.http.origin import FORWARDED
from ..node.http.request import Request
from ..node.requests.admission.traffic import RequestStats
from ..replication.api.writes import Writes
from ..replication.engine.batcher import OnOutcome, PendingCommand
from ..replication.engine.engine import Engine
from ..replication.engine.guards import Verdict
from ..replication.errors import OutcomeUnknown
from ..replication.model.types import Append
from ..replication.state.commands import (
    AlterStream,
    AppendBatch,
    Command,
    CommitOffset,
    CreateIndex,
    CreateStream,
    CreateToken,
    DeleteGroup,
    DeleteStream,
    DeleteToken,
    DropIndex,
    EndTransaction,
    MarkLetters,
    PublishRestore,
    SetTokenMode,
    Transact,
    TrimStream,
    WorkJobs,
)
from .request_fault import (
    APPEND,
    BEFORE_COMMIT,
    COMMIT,
    HOLD_BACK,
    LOSE_APPENDS,
    LOSE_RESPONSES,
    LOSSES,
    NODE_FAULT,
    SILENCE,
    STATUS_504,
    Note,
    RequestFault,
)

GROUP_PREFIX: Final = "group "
"""Prefix of a group's name in `Note.WITHHELD`."""
_POLL_S: Final = 0.05
_PROBES: Final = ("/readyz", "/v1/cluster")
"""Routes that the fixture and idle clients poll."""
_PRODUCERS_MAX: Final = 10_000
_true_submit: Final = Engine.submit
_true_respond: Final = App._respond
_true_admit_vector: Final = Writes._admit_vector
_true_count_response: Final = RequestStats.count_response


class Effects(NamedTuple):
    """The streams to which a command appends, and the groups whose progress it commits."""

    streams: Sequence[str] = ()
    groups: Sequence[str] = ()

    def concern(self, fault: RequestFault) -> bool:
        names = *map(public_name, self.streams), *map(topic_of, self.streams)
        return fault.group in self.groups or fault.stream in names


faults: Final[list[RequestFault]] = []
"""This node's faults, oldest first."""
_last_transactions: Final[dict[int, Effects]] = {}
"""The effects of each Kafka producer's last transaction, for retries of its commit."""


def active(*kinds: str) -> list[RequestFault]:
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
    if len(appends) > 1 and any(fault.kind != NODE_FAULT for fault in faults):
        return None
    return _true_admit_vector(writes, appends, on_outcome)


def _submit(engine: Engine, pending: PendingCommand) -> None:
    effects = _effects_of(engine, pending.commands[0])
    _note_command(pending.commands[0], effects)
    moments = [
        fault
        for fault in filter(effects.concern, active(BEFORE_COMMIT, COMMIT, APPEND))
        if not _commits_only_starts(engine, pending.commands[0], fault)
    ]
    for fault in moments:
        if fault.kind == BEFORE_COMMIT and fault.reach_moment():
            _drop(fault, pending)
            return
    if fault_of_stream := next(filter(effects.concern, active(LOSE_APPENDS)), None):
        _drop(fault_of_stream, pending)
        return
    for fault in filter(effects.concern, active(LOSE_RESPONSES)):
        pending = _intercept(pending, partial(_hide_outcome, fault))
    for fault in moments:
        if fault.kind != BEFORE_COMMIT:
            pending = _intercept(pending, partial(_interrupt_if_stored, fault))
    _true_submit(engine, pending)


def _commits_only_starts(engine: Engine, command: Command, fault: RequestFault) -> bool:
    """Return whether a new group commits its beginning: a crash then would test nothing."""
    match command:
        case CommitOffset():
            commits = [command]
        case Transact(appends=[], jobs=[]):
            commits = command.commits
        case _:
            return False
    leases = fault.notes(Note.STARTING_LEASE)
    positions = (engine.machine.groups.find(each.group, each.stream) for each in commits)
    is_new = all(position is None or position.offset is None for position in positions)
    return is_new and all(str(each.lease) in leases for each in commits)


def _note_command(command: Command, effects: Effects) -> None:
    for fault in active(HOLD_BACK):
        for subject in _changed_by(command, effects):
            fault.note(Note.WITHHELD, subject)
    if not isinstance(command, AppendBatch) or command.producer is None:
        return
    batch = f"{command.stream} {command.producer}"
    for fault in faults:
        if fault.kind in LOSSES and effects.concern(fault):
            if fault.is_active:
                fault.note(Note.BATCH_LOST, batch)
            elif batch in fault.notes(Note.BATCH_LOST):
                fault.note(Note.BATCH_RESENT, batch)


def _changed_by(command: Command, effects: Effects) -> list[str]:
    """Return the names of the streams, groups and tokens whose reads the command changes."""
    match command:
        case CreateStream() | AlterStream() | TrimStream() | DeleteStream() | PublishRestore():
            return [command.name]
        case CreateIndex() | DropIndex() | MarkLetters():
            return [command.stream]
        case DeleteGroup():
            return [GROUP_PREFIX + command.name]
        case CreateToken() | DeleteToken() | SetTokenMode():
            return ["a token"]
    groups = [GROUP_PREFIX + group for group in effects.groups]
    return [*effects.streams, *map(topic_of, effects.streams), *groups]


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


# ---- responses


def is_from_python_client(request: Request) -> bool:
    accepted = request.headers.get("Accept", "")
    return accepted.startswith((MSGPACK, BATCHES, LOG)) and "User-Agent" not in request.headers


async def _respond(app: App, request: Request) -> web.StreamResponse:
    if not faults or FORWARDED in request.headers:
        return await _true_respond(app, request)
    if request.method == "POST" and is_from_python_client(request):
        for fault in active(COMMIT):
            if request.path.startswith(f"/v1/groups/{fault.group}/") and not fault.was_met:
                fault.note(Note.PYTHON_MEMBER)
    try:
        response = await _true_respond(app, request)
    except Exception as error:
        await _deliver_loss(request, str(error))
        raise
    if isinstance(response, web.Response) and response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        assert isinstance(response.body, bytes | None)
        await _deliver_loss(request, (response.body or b"").decode(errors="replace"))
    return response


async def _deliver_loss(request: Request, error_text: str) -> None:
    """If a loss has caused the error, here or at the leader, give it the fault's HTTP symptom.

    Raises ConnectionResetError if the client is to get no response.
    """
    causes = [each for each in faults if each.kind in LOSSES and each.description in error_text]
    if not causes:
        return
    fault = causes[-1]
    if not is_from_python_client(request):
        fault.note(Note.NOTICED)
    elif request.content_type == BATCHES:
        return  # the same symptom as for a frame: the client chooses the protocol
    if fault.http == STATUS_504:
        return
    while fault.http == SILENCE and fault.is_active and request.transport:
        await asyncio.sleep(_POLL_S)
    if request.transport is not None:
        connection = request.transport.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        request.transport.abort()
    raise ConnectionResetError(fault.description)


def _count_response(stats: RequestStats, route: tuple[str, str], *args: Any) -> None:
    if route[0] not in _PROBES:
        for fault in active(NODE_FAULT):
            fault.mark_met()
    _true_count_response(stats, route, *args)


def hooks() -> list[tuple[Any, str, Any]]:
    """Return the attributes to replace, each with its owner, name and new value."""
    return [
        (Writes, "_admit_vector", _admit_vector),
        (Engine, "submit", _submit),
        (App, "_respond", _respond),
        (RequestStats, "count_response", _count_response),
    ]
