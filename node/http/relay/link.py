"""A follower's end of one relay connection."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, cast

import msgspec
from aiohttp import web

from ...requests.admission.thresholds import GIVE_UP_S
from ...requests.context import Context
from ..bodies import JSON, MSGPACK
from ..leader_watch import DEPOSED_S, MARGIN_S, WATCH_S, NotConnected, ResponseLost, is_deposed
from ..own_writes import OwnWrites
from ..request import Request
from ..responses import PROBLEM
from . import messages
from .messages import PREAMBLE, Departure, Hello, RelayedAppend, Replies, Reply, Requests

OPEN_S: Final = 3.0
"""Maximum wait for the leader to accept a link."""
IDLE_S: Final = 15.0
"""Time after which an unused link is closed, before a firewall or proxy drops it silently."""
_replies_decoder: Final = msgspec.msgpack.Decoder(Replies)


class _Call(msgspec.Struct):
    """An append that waits for its reply."""

    request: Request
    append: RelayedAppend
    response: asyncio.Future[web.Response | None]
    added_at: float
    arrived_at: float
    """Time since which the client has waited, with its whole request sent."""
    is_sent: bool = False
    has_waited: bool = False
    """Whether its client was still there after `GIVE_UP_S`, so that leaving means giving up."""


class Link(asyncio.Protocol):
    """One connection to the leader of one term, shared by all clients and tokens.

    An append is sent at most once. Its client's connection has no other, which bounds their number.
    """

    def __init__(
        self, context: Context, own_writes: OwnWrites, term: int, on_refused: Callable[[], None]
    ) -> None:
        self.was_accepted = False
        self.is_retired = False
        """Whether the link takes no further appends, and closes after its last reply."""
        self._context = context
        self._own_writes = own_writes
        status = context.live_replica().status
        self._term = term
        self._on_refused = on_refused
        self._destination = messages.destination_of(status.cluster_id, status.leader_id)
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._numbers = itertools.count()
        self._calls: dict[int, _Call] = {}
        self._unsent: list[_Call] = []
        self._used_at = self._loop.time()
        self._responding: set[asyncio.Task[None]] = set()

    def send(self, request: Request, append: RelayedAppend) -> Awaitable[web.Response | None]:
        """Queue an append. The result is its response, or None if it has to go by HTTP.

        The result raises NotConnected or ResponseLost.
        """
        if not self._unsent:
            self._loop.call_soon(self._flush)
        append.number = next(self._numbers)
        now = self._used_at = self._loop.time()
        call = _Call(request, append, self._loop.create_future(), now, now - request.write.waited_s)
        self._calls[append.number] = call
        self._unsent.append(call)
        return call.response

    def _flush(self) -> None:
        transport = self._transport
        if not self.was_accepted or transport is None or transport.is_closing():
            return
        unsent, self._unsent = self._unsent, []
        items: Requests = []
        size, now = 0, self._loop.time()
        for call in unsent:
            if call.response.done():
                continue
            append, call.is_sent = call.append, True
            append.waited_ms = int(1000 * (now - call.arrived_at))
            items.append(append)
            size += len(append.batch) + len(append.token or b"") + 4 * len(append.condition or "")
            if size >= messages.FULL_BYTES or len(items) == messages.ITEMS_MAX:
                self._write(items)
                items, size = [], 0
        if items:
            self._write(items)

    def _write(self, items: Requests) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(messages.encode(items))

    # ---- the connection's life

    async def run(self, connect: Callable[[Link], Awaitable[None]]) -> None:
        """Open the link with `connect`, and watch it until it is closed."""
        opening = asyncio.create_task(self._open(connect))
        open_by = self._loop.time() + OPEN_S
        try:
            while self._calls or not self.is_retired:
                await asyncio.sleep(WATCH_S)
                now = self._loop.time()
                if self._context.replica is None or is_deposed(self._context, self._term):
                    self.is_retired = True
                    await asyncio.sleep(DEPOSED_S if self.was_accepted else 0)
                    self._fail(self._calls.values(), "the leader changed")
                elif now > open_by and not self.was_accepted:
                    return
                self._check_calls(now)
                self.is_retired |= not self._calls and now > self._used_at + IDLE_S
        finally:
            opening.cancel()
            self._close()

    async def _open(self, connect: Callable[[Link], Awaitable[None]]) -> None:
        try:
            await connect(self)
        except OSError:  # forwarding by HTTP reports the cause
            self._close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        hello = Hello(self._destination, self._context.access.sign(self._destination))
        self._transport.write(PREAMBLE + messages.encode(hello))

    def connection_lost(self, exc: BaseException | None) -> None:
        self._transport = None
        self._close()

    def _close(self) -> None:
        if not (self.was_accepted or self.is_retired):
            self._on_refused()
        self.is_retired = True
        if self._transport is not None:
            self._transport.abort()
        for call in self._unsent:
            _resolve(call, None)
        self._unsent.clear()
        self._fail(self._calls.values(), "the connection was lost")

    def _check_calls(self, now: float) -> None:
        """End the calls that are overdue, and report the clients that have given up."""
        overdue = []
        for number, call in self._calls.items():
            if now > call.added_at + call.append.timeout_ms / 1000 + MARGIN_S:
                overdue.append(call)
            elif call.request.transport is not None:
                call.has_waited = now - call.arrived_at >= GIVE_UP_S
            elif call.has_waited and call.is_sent:
                call.has_waited = False
                self._write([Departure(number)])
        if overdue and self.was_accepted:
            self.is_retired = True  # the connection may be dead
            self._fail(overdue, "timed out")
        elif overdue:
            self._close()

    def _fail(self, calls: Iterable[_Call], reason: str) -> None:
        for call in list(calls):
            del self._calls[call.append.number]
            if not call.response.done():
                error = ResponseLost(reason) if call.is_sent else NotConnected(reason)
                call.response.set_exception(error)

    # ---- replies

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        if not self.was_accepted:
            if received == PREAMBLE:
                self.was_accepted = True
                received.clear()
                self._flush()
            elif not PREAMBLE.startswith(received):  # an HTTP proxy
                self._close()
            return
        try:
            while (message := messages.take_message(received)) is not None:
                self._on_replies(_replies_decoder.decode(message))
        except ValueError, msgspec.DecodeError:
            self._close()

    def _on_replies(self, message: Replies) -> None:
        written = []
        for reply in message.replies:
            if (call := self._calls.pop(reply.number, None)) is None:
                continue
            if reply.status == 200:
                written.append((call, reply))
            else:
                _resolve(call, _to_response(call, reply, message.progress))
        if written:
            task = self._loop.create_task(self._acknowledge(written, message.progress))
            self._responding.add(task)
            task.add_done_callback(self._responding.discard)

    async def _acknowledge(
        self, written: list[tuple[_Call, Reply]], progress: dict[str, str]
    ) -> None:
        """Pass receipts on, after one wait until this node can serve their records."""
        try:
            await self._own_writes.after_writes(
                self._context.live_replica(),
                (call.request.slot.address for call, _ in written),
                int(progress["Cute-Index"]),
                self._loop.time() - written[0][0].added_at,
            )
        finally:
            for call, reply in written:
                _resolve(call, _to_response(call, reply, progress))


def _to_response(call: _Call, reply: Reply, progress: dict[str, str]) -> web.Response | None:
    if reply.status is None:
        return None
    kind = PROBLEM if reply.status != 200 else MSGPACK if call.append.wants_msgpack else JSON
    headers = {"Content-Type": kind, **progress}
    if reply.retry_after is not None:
        headers["Retry-After"] = reply.retry_after
    return web.Response(status=reply.status, body=reply.body, headers=headers)


def _resolve(call: _Call, response: web.Response | None) -> None:
    if not call.response.done():
        call.response.set_result(response)
