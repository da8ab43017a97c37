"""A client connection that speaks HTTP, or an unknown protocol.

aiohttp responds to malformed requests in plain text, before any handler runs; here they get a
problem response like all other errors.
"""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import Final

from aiohttp import web

from ...common.units import KiB
from ..requests.admission.context import Context
from ..requests.admission.slot import ConnectionSlot
from ..requests.problems import Problem
from .responses import problem_response, stamp

KEEPALIVE_TIMEOUT_S: Final = 75.0
HEAD_BYTES_MAX: Final = 64 * KiB
"""Limit on a request's first line and headers together; aiohttp's own limits add up to a MiB."""
PIPELINED_MAX: Final = 2
"""Number of queued pipelined requests at which reading pauses until the queue is empty.

With aiohttp's default of 32, each connection could buffer a MiB of bodies.
"""
LINGER_S: Final = 1.0
"""Time that a refused client may keep sending its body, so that it can read the refusal."""


class HttpConnection(web.RequestHandler):
    __slots__ = ("_context", "_unasked_bytes", "slot")

    def __init__(
        self,
        context: Context,
        slot: ConnectionSlot,
        server: web.Server,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__(
            server,
            loop=loop,
            keepalive_timeout=KEEPALIVE_TIMEOUT_S,
            access_log=None,  # type: ignore[arg-type]  # the documented way to have none
            auto_decompress=False,
            lingering_time=LINGER_S,
            read_bufsize=16 * KiB,
        )
        self._max_msg_queue_size, self._msg_queue_resume_size = PIPELINED_MAX, 0
        self._context = context
        self._unasked_bytes = 0
        """Bytes received of incomplete request headers, or of the body of an answered request."""
        self.slot = slot

    def data_received(self, data: bytes) -> None:
        """Limit the size of request headers, and the bytes read after a request was refused."""
        super().data_received(data)
        if self._waiter is not None and not self._waiter.done():
            self._unasked_bytes += len(data)
            if self._unasked_bytes > HEAD_BYTES_MAX:
                self.force_close()
        elif not self._keepalive:
            self._unasked_bytes += len(data)
            if self._unasked_bytes > self._context.config.body_bytes_max:
                self._pause_reading_for_buffer()  # permanently: it closes after LINGER_S
        else:
            self._unasked_bytes = 0

    def connection_lost(self, exc: BaseException | None) -> None:
        self.slot.leave()
        poll = self._context.polls.get(self.transport) if self.transport is not None else None
        super().connection_lost(exc)
        if poll is not None:
            poll.task.cancel()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer a malformed request, or an error that escaped every handler, and close."""
        if exc is not None:
            exc.__traceback__ = None  # it would keep the received bytes until the next GC
        if isinstance(exc, ConnectionError):
            raise exc  # there is no client to respond to, and it is not an error
        if status != HTTPStatus.BAD_REQUEST:
            return super().handle_error(request, status, exc, message)
        reason = (message or "malformed").splitlines()[0][:200]
        detail = f"invalid HTTP request: {reason}"
        if reason.startswith("Got more than"):
            detail = (
                "the URL or a header exceeds 8190 bytes: use QUERY, which is a GET with its"
                " parameters in the body"
            )
        request_id = self._context.request_id(None)
        response = problem_response(Problem("invalid_request", detail), request_id)
        stamp(self._context, response, request_id, is_known=self._context.access.is_open)
        response.force_close()
        return response
