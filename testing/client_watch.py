"""Notes on what a process's Python clients make of each fault.

A node cannot tell the client's own retry from the program's, nor a session token from `after=`. So
the calls are wrapped, in the tests' process and in programs. This module imports nothing of the
client, because programs load it at their start.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from .import_hooks import after_import
from .producer_watch import PRODUCER_MODULE, producer_hooks
from .request_fault import (
    APPEND,
    BEFORE_COMMIT,
    COMMIT,
    HOLD_BACK,
    LOSSES,
    NODE_FAULT,
    FaultList,
    Note,
    RequestFault,
)

if TYPE_CHECKING:
    from ..client.transport.caller import ClusterCaller
    from ..client.transport.calls.call import Call

CALLER_MODULE: Final = "cute_logger.client.transport.caller"


def watch_program(path: str) -> None:
    """Take notes for the faults in the `FaultList` at `path`, for the rest of this process."""
    faults = FaultList(path)

    def patch(module: ModuleType) -> None:
        caller = module.ClusterCaller
        caller.call = with_notes(caller.call, lambda _: faults.load_active())

    def patch_producer(module: ModuleType) -> None:
        for owner, name, hook in producer_hooks(module, faults):
            setattr(owner, name, hook)

    after_import(CALLER_MODULE, patch)
    after_import(PRODUCER_MODULE, patch_producer)


def with_notes(
    send: Callable[..., Any], faults_of: Callable[[ClusterCaller], list[RequestFault]]
) -> Callable[..., Any]:
    """Return a replacement for `ClusterCaller.call`."""

    @wraps(send)
    async def watched(caller: ClusterCaller, call: Call, *args: Any, **options: Any) -> Any:
        with ExitStack() as watches:
            for fault in faults_of(caller):
                if fault.kind == NODE_FAULT:
                    fault.mark_met()
                elif fault.kind == HOLD_BACK and not call.writes:
                    _note_read(fault, call, caller.session.index)
                elif fault.kind in LOSSES and _concerns(call, fault):
                    watches.enter_context(_watch_outcome(fault))
                elif fault.kind in (APPEND, BEFORE_COMMIT, COMMIT) and _concerns(call, fault):
                    watches.enter_context(_watch_sender(fault))
            return await send(caller, call, *args, **options)

    return watched


def _concerns(call: Call, fault: RequestFault) -> bool:
    """Return whether the call may append to the fault's stream, or commit for its group."""
    # Not at the program's start, which imports this module before it can find the client's.
    from ..common.partitions import public_name, stored_name, topic_of

    if not call.writes:
        return False
    match [unquote(part) for part in call.path.split("/")[2:]]:
        case ["streams", stream, "records"]:
            return fault.stream in (public_name(stream), topic_of(stream))
        case ["groups", group, "streams", _, "offset" | "jobs"]:
            return fault.group == group
        case ["tx"]:
            name = stored_name(fault.stream or fault.group or "")
            return name.encode() in (call.body or b"")
    return False


def _note_read(fault: RequestFault, call: Call, session_token: int) -> None:
    is_explicit = call.given_index >= max(1, session_token)
    fault.note(Note.EXPLICIT_READ if is_explicit else Note.SESSION_READ, unquote(call.path))


@contextmanager
def _watch_outcome(fault: RequestFault) -> Iterator[None]:
    call_id = os.urandom(8).hex()
    fault.note(Note.CALL_BEGAN, call_id)
    try:
        yield
    except BaseException as error:  # also a cancellation, as by the program's own timeout
        is_created_next = getattr(error, "code", None) == "unknown_stream"
        if fault.was_met and not is_created_next:
            fault.note(Note.NOTICED)
        raise
    fault.note(Note.CALL_SUCCEEDED, call_id)


@contextmanager
def _watch_sender(fault: RequestFault) -> Iterator[None]:
    was_met = fault.was_met
    is_own = os.getpgrp() == fault.process_group
    if is_own and not was_met:
        fault.note(Note.CALL_BEGAN)
    try:
        yield
    finally:
        if fault.was_met and not (was_met or is_own):
            fault.note(Note.OTHER_SENDER)
