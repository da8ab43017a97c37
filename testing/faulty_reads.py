"""The hooks by which a test node applies `hold_back`, and notes which reads it affects.

A follower that is held back stores entries as usual, so appends keep their majority, but does not
learn that they are committed.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from msgspec.structs import replace

from ..common.patterns import Patterns
from ..node.http.request import Request, wait_for_consistency
from ..node.requests.queries import LevelQuery
from ..node.requests.reads.log_query import LogQuery
from ..replication.engine.engine import Engine
from ..replication.engine.reports import Reports
from ..replication.errors import NotCaughtUp
from ..replication.raft.messages import AppendEntries, CommitNotice, Message
from .doubts import paths_read_in_session
from .faulty_requests import GROUP_PREFIX, active, is_from_python_client
from .request_fault import HOLD_BACK, Note, RequestFault
from .stale_checks import (
    DISCARDED_HEADER,
    OTHER_CLIENT,
    READER_HEADER,
    UNKNOWN_SUBSCRIBER,
    note_stale_read,
)

_true_receive: Final = Engine.receive
_true_is_behind: Final = Reports._is_behind

node_id = ""
"""This node's name."""


def _own_holds() -> list[RequestFault]:
    return [fault for fault in active(HOLD_BACK) if fault.holds_back(node_id)]


def _receive(engine: Engine, peer: str, message: Message) -> None:
    core = engine.core
    if isinstance(message, AppendEntries | CommitNotice) and core.synced:
        is_news = message.commit_index > core.commit_index()
        for fault in _own_holds() if is_news else ():
            message = replace(message, commit_index=core.commit_index())
            _note_subscribers(fault, core.subscribers)
    _true_receive(engine, peer, message)


def _note_subscribers(fault: RequestFault, tables: tuple[Any, ...]) -> None:
    """Take notes on the waiting readers; the keys of `tables` are their streams or patterns."""
    for table in tables:
        for subject in table:
            fault.mark_met()
            if _is_withheld(fault, subject):
                fault.note(Note.NOTICED)
                fault.note(Note.READER, UNKNOWN_SUBSCRIBER)


def _is_behind(reports: Reports, peer: str, before: float) -> bool:
    """Keep a node that is held back fit; after 5 s it would send its readers away."""
    return not _own_holds() and _true_is_behind(reports, peer, before)


async def _wait_for_consistency(request: Request, query: LevelQuery) -> None:
    holds = _own_holds()
    if holds and not request.context.live_replica().status.is_leader:
        for fault in holds:
            fault.mark_met()
            _note_read(fault, request, query)
        _refuse_futile_wait(holds[-1], request, query)
    await wait_for_consistency(request, query)


def _refuse_futile_wait(fault: RequestFault, request: Request, query: LevelQuery) -> None:
    """Under `cute_strict`, send the Python client on at once: its timeout may be under 5 s."""
    needs_news = query.consistency == "linearizable" and bool(fault.notes(Note.WITHHELD))
    must_wait = needs_news or _awaits_index(request, query)
    if must_wait and fault.notes(Note.STRICT) and is_from_python_client(request):
        raise NotCaughtUp(
            f"this node is behind, because of the test's {fault.description}",
            applied_index=request.context.live_replica().status.applied_index,
        )


def _awaits_index(request: Request, query: LevelQuery) -> bool:
    index = max(query.after or 0, query.min_index if isinstance(query, LogQuery) else 0)
    return index > request.context.live_replica().status.applied_index


def _note_read(fault: RequestFault, request: Request, query: LevelQuery) -> None:
    subject: str | Patterns | None = request.match_info.get("stream")
    if isinstance(query, LogQuery):
        subject = query.patterns
    elif "group" in request.match_info:
        subject = GROUP_PREFIX + request.match_info["group"]
    if not _is_withheld(fault, subject):
        return
    waits = _awaits_index(request, query)
    is_linearizable = query.consistency == "linearizable"
    reader = request.headers.get(READER_HEADER, OTHER_CLIENT)
    if not (waits or is_linearizable or DISCARDED_HEADER in request.headers):
        name = subject.text if isinstance(subject, Patterns) else subject or request.path
        is_of_stream = subject is not None and not name.startswith(GROUP_PREFIX)
        note_stale_read(fault, reader, name, is_of_stream=is_of_stream)
    if waits and not is_linearizable and is_from_python_client(request):
        fault.note(Note.READ_WAITED, request.path)  # only the client knows who asked for that
        if request.path not in paths_read_in_session(fault):
            fault.note(Note.READER, reader)
    else:
        fault.note(Note.NOTICED, request.path)
        fault.note(Note.READER, reader)


def _is_withheld(fault: RequestFault, subject: str | Patterns | None) -> bool:
    """Return whether the subject of a read has changed; None stands for a list of everything."""
    changed = fault.notes(Note.WITHHELD)
    if subject is None:
        return bool(changed)
    if isinstance(subject, str):
        return subject in changed
    return any(subject.match(name) for name in changed if not name.startswith(GROUP_PREFIX))


def hooks() -> list[tuple[Any, str, Any]]:
    """Return the attributes to replace, each with its owner, name and new value."""
    read_handlers = [
        module
        for name, module in sys.modules.items()
        if name.startswith("cute_logger.node.") and "wait_for_consistency" in vars(module)
    ]
    return [
        (Engine, "receive", _receive),
        (Reports, "_is_behind", _is_behind),
        *((module, "wait_for_consistency", _wait_for_consistency) for module in read_handlers),
    ]
