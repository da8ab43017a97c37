"""One append over the framed protocol, from its frame to its response.

An append needs no task and no timer other than the replica's, unless its records are checked on
another thread, or its conditions cannot be evaluated immediately.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Final

import msgspec
from msgspec import UnsetType

from ...replication.errors import ReplicationError
from ...replication.model.types import Append, Receipt
from ...replication.replica import Replica
from ..requests.admission.access import ANYBODY, Caller
from ..requests.admission.context import Context
from ..requests.names import checked_key, checked_name
from ..requests.problems import Problem, invalid, problem_of
from ..requests.writes.appends import Sent, append_of, small_append_of
from ..requests.writes.conditions import conditions_of
from . import codec as frames
from .codec import AppendHead, Frame, MalformedFrame
from .responses import problem_frame, receipt_frame

logger = logging.getLogger(__name__)

ROUTE: Final = ("door", "APPEND")
"""The `route` and `method` labels of framed appends in the request metrics."""
_head_decoder: Final = msgspec.msgpack.Decoder(AppendHead)


class AppendCall:
    """One framed append, which holds its share of the body budget until it ends.

    `respond` is called exactly once, with the frame to send, possibly before `begin` returns. The
    budget is released and the request is counted in the metrics just before that.
    """

    __slots__ = ("_began", "_caller", "_context", "_frame", "_respond", "_taken", "_task")

    def __init__(
        self,
        context: Context,
        frame: Frame,
        respond: Callable[[bytes], None],
        caller: Caller = ANYBODY,
    ) -> None:
        self._context = context
        self._caller = caller
        self._frame = frame
        self._respond = respond
        self._began = perf_counter()
        self._taken = 0
        self._task: asyncio.Task[None] | None = None

    def begin(self, after: asyncio.Task[None] | None) -> asyncio.Task[None] | None:
        """Validate the append and submit it to the replica, preserving arrival order.

        `after` is the task of an earlier append that has not been submitted yet, if any. Returns a
        task that finishes once this append is submitted, or None if the next append need not wait.
        """
        self._context.begin()
        try:
            return self._start(after)
        except Exception as error:
            self._failed(error)
            return None

    def _start(self, after: asyncio.Task[None] | None) -> asyncio.Task[None] | None:
        context = self._context
        context.check_stopping()
        caller = self._caller
        if caller is not ANYBODY:
            context.access.check_good(caller)
            caller.admit()
            caller.charge(len(self._frame.payload))
        if self._frame.kind != frames.APPEND:
            raise invalid("kind", f"expected {frames.APPEND}, got {self._frame.kind}")
        replica = context.live_replica()
        if not replica.status.is_leader:  # forwarding would cost as much as frames save
            raise _no_leader(replica)
        context.bodies.take(len(self._frame.payload))
        self._taken = len(self._frame.payload)
        sent, timeout_s = _sent(self._frame.payload)
        if caller is not ANYBODY:
            caller.check("write", stream=sent.stream)
        append = small_append_of(context, sent)
        if sent.conditions:
            on_outcome = partial(self._on_checked, append or sent, timeout_s)
            if append is None:
                on_outcome(None)
            else:
                replica.writes.submit_append(append, on_outcome, timeout_s=timeout_s)
            return None
        if append is not None and after is None:
            replica.writes.submit_append(append, self._on_outcome, timeout_s=timeout_s)
            return None
        self._task = asyncio.create_task(self._queue(append or sent, timeout_s, after))
        return self._task

    async def _queue(
        self, append: Append | Sent, timeout_s: float, after: asyncio.Task[None] | None
    ) -> None:
        """Submit the append once `after` has finished; out-of-order batches would be refused."""
        try:
            if isinstance(append, Sent):
                append = await append_of(self._context, append)
            if after is not None:
                await after
            replica = self._context.live_replica()
            replica.writes.submit_append(append, self._on_outcome, timeout_s=timeout_s)
        except Exception as error:
            self._failed(error)

    def _on_checked(
        self, append: Append | Sent, timeout_s: float, outcome: Receipt | ReplicationError | None
    ) -> None:
        """Respond to a conditional append; if there is no outcome yet, continue in a task."""
        if outcome is not None:
            self._on_outcome(outcome)
            return
        left_s = timeout_s - (perf_counter() - self._began)
        self._task = asyncio.create_task(self._on_conditions(append, left_s))

    async def _on_conditions(self, append: Append | Sent, timeout_s: float) -> None:
        try:
            if isinstance(append, Sent):
                append = await append_of(self._context, append)
            receipt = await self._context.live_replica().writes.append(append, timeout_s=timeout_s)
        except Exception as error:
            self._failed(error)
        else:
            self._on_outcome(receipt)

    def _on_outcome(self, outcome: Receipt | ReplicationError) -> None:
        if isinstance(outcome, ReplicationError):
            self._failed(outcome)
        else:
            self._end(200, receipt_frame(self._context, self._frame.request_id, outcome))

    def _failed(self, error: Exception) -> None:
        token = self._context.request_id(None)
        problem = problem_of(error, writes=True)
        if not isinstance(error, Problem | ReplicationError):
            logger.error("request failed", exc_info=error, extra={"request_id": token})
        if problem.code == "no_leader" and self._context.replica is not None:
            problem = _no_leader(self._context.replica)
        response = problem_frame(self._context, self._frame.request_id, problem, token)
        self._end(problem.status, response)

    def _end(self, status: int, response: bytes) -> None:
        context = self._context
        context.bodies.give_back(self._taken)
        context.traffic.count_response(ROUTE, status)
        context.traffic.time(ROUTE, perf_counter() - self._began)
        context.end()
        self._respond(response)


def _sent(payload: bytes) -> tuple[Sent, float]:
    """Decode an APPEND payload into the append and its timeout in seconds. Raises Problem."""
    try:
        packed, batch = frames.append_parts(payload)
        head = _head_decoder.decode(packed)
    except (MalformedFrame, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise invalid("head", str(error)) from error
    sent = Sent(
        checked_name("stream", head.stream, writes=True),
        batch,
        None if isinstance(head.if_offset, UnsetType) else head.if_offset,
        conditions_of(head.condition),
        None
        if isinstance(head.idempotency_key, UnsetType)
        else checked_key(head.idempotency_key, "idempotency_key"),
    )
    return sent, head.timeout_ms / 1000


def _no_leader(replica: Replica) -> Problem:
    """Return the problem `no_leader`, with the leader's address if it is known."""
    leader, url = replica.status.leader_id, replica.status.leader_http
    detail = replica.status.why_leaderless if leader is None else f"the leader is {leader}"
    return Problem("no_leader", detail, leader=leader, leader_http=url)
