"""The leader's end of a relay connection, which admits each append as its client's own request."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from time import perf_counter
from typing import Final, cast

import msgspec
from msgspec import UNSET

from cute_logger.common.rate_limit import rate_limited
from cute_logger.common.units import KiB
from cute_logger.replication.errors import PartitionRequired, ReplicationError, UnknownStream

from ...requests.admission.access import Caller
from ...requests.admission.time_slices import APPEND_US
from ...requests.binary_connection import BinaryConnection
from ...requests.context import Context
from ...requests.names import StreamName, checked_key, checked_stream
from ...requests.problems import Problem, to_problem
from ...requests.slot import ConnectionSlot
from ...requests.stalls import Period
from ...requests.writes.appends import SentAppend
from ...requests.writes.conditions import parse_conditions
from ...requests.writes.packed_appends import PackedAppends
from ...requests.writes.vectors import Outcome
from ...requests.writes.write import Write
from ..bodies import RECORDS_PATH
from ..flows import producer_of_batch
from ..responses import problem_response
from . import messages
from .messages import PREAMBLE, Departure, Hello, RelayedAppend, Replies, Reply, Requests

logger = logging.getLogger(__name__)

LINKS_MAX: Final = 64
"""Limit on a node's relay connections, whose buffers no budget counts."""
_HELLO_BYTES_MAX: Final = 1 * KiB
_ROUTE: Final = (RECORDS_PATH, "POST")
_requests_decoder: Final[msgspec.msgpack.Decoder[Requests]] = msgspec.msgpack.Decoder(Requests)


class _Call(Write):
    """One relayed append in flight."""

    append: RelayedAppend


class RelayConnection(BinaryConnection):
    """A connection from a follower; it receives all bytes, including the preamble.

    Its appends are independent of each other: one that waits or is refused delays no other.
    """

    def __init__(
        self, context: Context, slot: ConnectionSlot, accepted: set[RelayConnection]
    ) -> None:
        super().__init__(context, slot)
        self._accepted = accepted
        self._received = bytearray()
        self._appends = PackedAppends[_Call](context, self._on_outcomes, is_forwarded=True)
        self._calls: dict[int, _Call] = {}
        """The appends in flight, by their numbers."""
        self._slice_wait: asyncio.Task[None] | None = None
        self._replies: list[Reply] = []
        self._reply_bytes = 0
        slot.input.is_buffered = lambda: bool(self._received)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._accepted.discard(self)
        self._received.clear()
        for call in self._calls.values():
            call.on_disconnect()

    def close_if_waiting(self) -> None:
        """Do nothing: appends end by their timeouts."""

    def resume_writing(self) -> None:
        super().resume_writing()
        self._apply_backpressure()

    @property
    def _is_full(self) -> bool:
        has_backlog = self._slice_wait is not None and len(self._received) > messages.FULL_BYTES
        return self._is_write_paused or has_backlog

    def _is_in_use(self) -> bool:
        return bool(self._calls)

    def _partial_progress(self) -> int:
        return min(len(self._received), 1)

    def _close_stalled(self, detail: str) -> None:
        self._close_transport()

    # ---- receiving

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        self._received += data
        if self not in self._accepted:
            self._read_hello()
        elif self._slice_wait is not None or self._context.time_slices.is_over:
            self._wait_for_time_slice()
        else:
            self._process_messages()
        self._apply_backpressure()

    def _read_hello(self) -> None:
        try:
            message = messages.take_message(self._received[len(PREAMBLE) :], _HELLO_BYTES_MAX)
            if message is None:
                return
            is_valid = self._is_from_member(msgspec.msgpack.decode(message, type=Hello))
        except ValueError, RecursionError, msgspec.DecodeError, Problem:
            is_valid = False
        self._received.clear()
        if not is_valid or self._slot.is_surplus or len(self._accepted) >= LINKS_MAX:
            self._close_transport()
            return
        self._accepted.add(self)
        self._slot.mark_active()
        self._slot.input.advance()
        self._write(PREAMBLE)

    def _is_from_member(self, hello: Hello) -> bool:
        context, access = self._context, self._context.access
        own = messages.destination_of(context.live_replica().status.cluster_id, context.config.id)
        is_signed = access.is_open or access.is_valid_signature(own, hello.signature)
        return is_signed and hello.destination == own

    def _wait_for_time_slice(self) -> None:
        if self._slice_wait is None:
            self._slice_wait = asyncio.create_task(self._resume())

    async def _resume(self) -> None:
        # Each waiting append is another client's, so the link's share pays for only one of them.
        await self._context.time_slices.take(self._slot.share, APPEND_US)
        self._slice_wait = None
        self._process_messages()
        self._apply_backpressure()

    def _process_messages(self) -> None:
        """Begin the appends that have arrived, as many as fit into one time slice."""
        count, time_slices, period = 0, self._context.time_slices, self._slot.input.period
        while self._received and (items := self._next_message()) is not None:
            self._moves += 1
            for item in items:
                if not isinstance(item, Departure):
                    self._begin(item, period)
                elif item.number in self._calls:
                    self._calls[item.number].on_disconnect()
            count += len(items) or 1
            if count >= messages.ITEMS_MAX or time_slices.is_overdrawn:
                self._wait_for_time_slice()
                break
        self._slot.input.advance()
        time_slices.spend(APPEND_US * count)

    def _next_message(self) -> Requests | None:
        try:
            message = messages.take_message(self._received)
            return None if message is None else _requests_decoder.decode(message)
        except ValueError, RecursionError, msgspec.DecodeError:
            self._received.clear()
            self._close_transport()
            return None

    # ---- appending

    def _begin(self, append: RelayedAppend, period: Period) -> None:
        context = self._context
        if (caller := self._caller_of(append)) is None:
            self._reply(Reply(append.number, None))
            return
        call = self._calls[append.number] = _Call(append, context=context, charging="at_end")
        call.period = period
        call.begin(perf_counter())
        try:
            context.check_stopping()
            call.admit(caller)
            if append.calls > 1:
                call.admit_calls(append.calls)
            name = checked_stream("stream", append.stream, writes=True)
            caller.check("write", stream=name.stored)
            call.stream = name.stored
            call.hold(len(append.batch) + len(append.condition or ""))
            call.quota_bytes = append.body_bytes
            self._submit(call, name)
        except Exception as error:
            self._finish(call, error)

    def _caller_of(self, append: RelayedAppend) -> Caller | None:
        """Return the append's caller; None to decline it, because a refusal needs more checks."""
        context, token = self._context, append.token
        if not context.has_caught_up or append.body_bytes > context.config.body_bytes_max:
            return None
        try:
            return context.access.caller(token.decode(errors="surrogateescape") if token else None)
        except Problem, ReplicationError:
            return None

    def _submit(self, call: _Call, name: StreamName) -> None:
        """Queue an append after its producer's earlier ones. Raises Problem."""
        append = call.append
        sent = SentAppend(
            name.stored,
            append.batch,
            append.if_offset,
            parse_conditions(UNSET if append.condition is None else append.condition),
            None if append.key is None else checked_key(append.key, "Idempotency-Key"),
            name.routing,
            None if append.if_route is None else name.checked_route(append.if_route),
        )
        producer = producer_of_batch(sent.raw)
        self._appends.add(
            call,
            sent,
            append.timeout_ms / 1000,
            None if producer is None else (sent.stream, producer),
            waited_s=append.waited_ms / 1000,
            must_wait=self._context.time_slices.is_overdrawn,
        )

    # ---- replying

    def _on_outcomes(self, calls: list[_Call], outcomes: Sequence[Outcome]) -> None:
        for call, outcome in zip(calls, outcomes, strict=True):
            self._finish(call, outcome)
        self._flush()

    def _finish(self, call: _Call, outcome: Outcome) -> None:
        """Reply to an append, count it like an HTTP request, and release what it holds."""
        append, error = call.append, None
        if isinstance(outcome, Exception):
            reply, error = self._error_reply(append, outcome), outcome
        else:
            encode = msgspec.msgpack.encode if append.wants_msgpack else msgspec.json.encode
            reply = Reply(append.number, 200, encode(self._context.with_public_name(outcome)))
        if reply.status is None:
            call.release()  # it comes again by HTTP
        else:
            call.caller.charge(len(reply.body))
            call.finish(_ROUTE, reply.status, error)
        self._calls.pop(append.number, None)
        self._reply(reply)

    def _error_reply(self, append: RelayedAppend, error: Exception) -> Reply:
        if append.creates and isinstance(error, UnknownStream):
            return Reply(append.number, None)  # the creation is audited with the HTTP request
        if isinstance(error, PartitionRequired):
            return Reply(append.number, None)  # its routing may be outdated: HTTP tries again
        request_id = self._context.request_id(append.request_id)
        if not isinstance(error, Problem | ReplicationError):
            extra = rate_limited(request_id=request_id)
            logger.error("request failed", exc_info=error, extra=extra)
        response = problem_response(to_problem(error, writes=True), request_id)
        body, retry_after = cast("bytes", response.body), response.headers.get("Retry-After")
        return Reply(append.number, response.status, body, retry_after)

    def _reply(self, reply: Reply) -> None:
        if not self._replies and reply.status != 200:  # a vector's outcomes are flushed at once
            asyncio.get_running_loop().call_soon(self._flush)
        self._replies.append(reply)
        self._reply_bytes += len(reply.body)
        if self._reply_bytes >= messages.FULL_BYTES:
            self._flush()

    def _flush(self) -> None:
        replies, self._replies, self._reply_bytes = self._replies, [], 0
        if replies and (replica := self._context.replica) is not None:
            progress = {
                "Cute-Node": self._context.config.id,
                "Cute-Leader": replica.status.leader_id or "",
                "Cute-Term": str(replica.status.term),
                "Cute-Index": str(replica.status.applied_index),
            }
            self._write(messages.encode(Replies(progress, replies)))
        elif replies:
            self._close_transport()
