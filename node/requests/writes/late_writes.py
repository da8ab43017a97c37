"""Refusal of a write that has waited through a stall, if its stream has changed since.

Its sender may have given up, repeated it elsewhere, and then deleted or recreated the stream. A
sender that still waits retries, and the retry has not waited. All other writes proceed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from math import inf
from typing import Literal, TypeAlias

from cute_logger.common.partitions import topic_of
from cute_logger.replication.errors import NoLeader, NotCaughtUp
from cute_logger.replication.runtime import clock

from ..problems import Problem
from .write import Write

Effect: TypeAlias = Literal["any", "creates", "alters"]
"""The effect of a write on its stream.

One that `creates` leaves an existing stream as it is, however new that is. One that `alters`
a stream, such as an append, may reach a new one that replaces none: there was no earlier stream
for which it could have been meant. `any` includes removals, from which every new stream is spared.
"""


class LateWrite(Problem):
    """The refusal of a write that has waited through a stall."""

    def __init__(self, cause: str) -> None:
        detail = f"the request has waited while this node was stalled, and {cause}: send it again"
        super().__init__("not_ready", detail, reason="late_request")


def check_streams(write: Write, streams: Iterable[str], *, effect: Effect = "any") -> None:
    """Raise LateWrite if this node knows that one of `streams` has changed during the wait."""
    _check_loaded(write)
    changes, own = write.context.live_replica().reads.changes, write.own_changes or {}
    for stream in streams:
        if not write.caller.may("write", stream=stream):
            continue  # the write is forbidden, and its refusal must not reveal what exists
        since = max(write.stalled_at, own.get(topic_of(stream), -inf))
        if changes.was_deleted(stream, since):
            raise LateWrite(f"stream {stream} may have been deleted since")
        is_newer = changes.was_replaced if effect == "alters" else changes.was_created
        if effect != "creates" and is_newer(stream, since):
            raise LateWrite(f"stream {stream} may have been created since")


def check_on_leader(write: Write, *streams: str, effect: Effect = "any") -> None:
    """Check a write that this node is about to propose. Raises LateWrite, NotLeader, NoLeader.

    It need not catch up: if another leader has changed a stream, the proposal is never committed.
    """
    if not write.has_waited_in_stall():
        return
    check_streams(write, streams, effect=effect)
    writes = write.context.live_replica().writes
    writes.check_leader()
    if not writes.knows_all():
        raise LateWrite("this node has not caught up yet")


def note_own_change(write: Write, topic: str) -> None:
    """Note that the write has just created or deleted `topic`, as its connection's next expects."""
    # A deposed leader may have applied its successor's changes together with this one.
    is_leader = write.context.live_replica().status.is_leader
    if write.own_changes is not None and is_leader and write.has_waited_in_stall():
        write.own_changes[topic] = clock.now()


async def check_after_catching_up(
    write: Write, check: Callable[[], Awaitable[None]], timeout_s: float
) -> None:
    """Call `check` once this node knows all changes, if the write has waited. Raises LateWrite.

    A write that passes counts as new, so a stream that it then creates does not refuse its records.
    """
    context = write.context
    while write.has_waited_in_stall():
        period = context.stalls.current
        _check_loaded(write)
        try:
            await context.live_replica().reads.barrier(timeout_s=timeout_s)
        except (NoLeader, NotCaughtUp) as error:
            raise LateWrite(f"this node cannot catch up ({error.detail})") from None
        await check()
        write.period = period


def _check_loaded(write: Write) -> None:
    if write.context.live_replica().status.is_frozen:
        raise LateWrite("this node is reloading its state")
