"""Concurrent small reads of one stream, which share a request. See `sharing.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from time import monotonic
from typing import Any, Protocol

from ....common.shared_calls import ALSO_HEADER, KEEP_REST, REST_HEADER
from ...errors import CuteError, UnknownKey
from ...protocol import wire
from ..links.lifetime import Lifetime
from .call import Call
from .retry import Attempts, Sharing
from .sharing import SharedRequest

ITEM_BYTES_MAX = 256
"""Longest key whose read shares a request."""
APART_S = 1.0
"""Time for which reads go alone after a request has served less than half of its calls."""
_APART_MAX = 1000

SendCall = Callable[[Call, Attempts, Callable[[Any], Any]], Awaitable[Any]]
_Calls = dict[asyncio.Future[Any], int | bytes]


class ReadForm(Hashable, Protocol):
    """All of a read but its offset or key. Reads with equal forms can share a request."""

    def call_for(self, item: Any) -> Call:
        """Return the request of a single read, given its offset or key."""

    def decode(self, body: Any) -> Any:
        """Return the result of one read. Raises MalformedResponse."""


class SharedReads:
    """A client's reads that share requests; used on its event loop."""

    def __init__(self, send: SendCall, lifetime: Lifetime, is_calling: Callable[[], bool]) -> None:
        """`is_calling` returns whether any request of the client is in flight."""
        self.send = send
        self.open: dict[ReadForm, _Reads] = {}
        self._lifetime = lifetime
        self._is_calling = is_calling
        self._count = 0
        self._apart_until: dict[ReadForm, float] = {}

    def is_concurrent(self) -> bool:
        """Return whether others may join a read. If not, it should be sent at once."""
        return (self._count > 0 or self._is_calling()) and not self._lifetime.is_off_loop()

    async def read(self, form: ReadForm, item: Any, deadline: float) -> Any:
        """Return the result for an offset or a key; None if the caller has to read it alone."""
        size = len(item) if isinstance(item, bytes) else 0
        if size > ITEM_BYTES_MAX or (self._apart_until and self._is_apart(form)):
            return None
        loop = self._lifetime.check_loop()
        request = self.open.get(form)
        if request is None or not request.has_room(deadline, size):
            request = self.open[form] = _Reads(form, deadline, self)
        self._count += 1
        try:
            return await request.join(loop, item, size)
        finally:
            self._count -= 1

    def keep_apart(self, form: ReadForm) -> None:
        """Let reads go alone for a while: their results are large or slow, or none was shared."""
        if len(self._apart_until) >= _APART_MAX:
            self._apart_until.clear()
        self._apart_until[form] = monotonic() + APART_S

    def _is_apart(self, form: ReadForm) -> bool:
        return monotonic() < self._apart_until.get(form, 0.0)


class _Reads(SharedRequest[int | bytes, Any]):
    CALLS_MAX = 32
    """Fewer than a node takes: with several requests in flight, it works beside the client."""
    BYTES_MAX = 1500
    """Even percent-encoded, these keys fit into the 8 KiB that proxies allow for a header."""

    def __init__(self, form: ReadForm, deadline: float, reads: SharedReads) -> None:
        super().__init__(deadline)
        self._form = form
        self._reads = reads

    def _on_closed(self) -> None:
        if self._reads.open.get(self._form) is self:
            del self._reads.open[self._form]

    async def _send(self) -> None:
        calls = self._waiting()
        if len(calls) < 2:
            return
        self._attempts.sharing = sharing = Sharing(len(calls))
        try:
            outcomes = await self._request(calls, KEEP_REST, self._attempts)
        except CuteError:
            self._reads.keep_apart(self._form)
            raise
        if 2 * sum(not isinstance(each, str | None) for each in outcomes) < len(calls):
            self._reads.keep_apart(self._form)
        while (handle := _settle_all(calls, outcomes)) is not None:
            sharing.calls = sum(each == handle for each in outcomes)
            attempts = Attempts(self._attempts.deadline, sharing=sharing)
            outcomes = await self._request(calls, handle, attempts)

    async def _request(self, calls: _Calls, rest: str, attempts: Attempts) -> list[Any]:
        """Return the outcomes of `calls`; `rest` is the value of the header `Cute-Rest`."""
        first, *others = calls.values()
        call, decode = self._form.call_for(first), self._form.decode
        also = ",".join([wire.percent_encode(item) for item in others])
        call.headers = {**call.headers, ALSO_HEADER: also, REST_HEADER: rest}

        def decode_each(body: Any) -> list[Any]:
            # A node that has not seen the header responds to the first read only.
            bodies = body if isinstance(body, list) else [body]
            return [_outcome_in(each, decode) for each in bodies]

        try:
            outcomes: list[Any] = await self._reads.send(call, attempts, decode_each)
        except UnknownKey as first_only:
            return [first_only.with_traceback(None)]
        return outcomes


def _outcome_in(body: Any, decode: Callable[[Any], Any]) -> Any:
    """Return the result, error or handle in one entry of a response; None for an empty entry."""
    if body is None or isinstance(body, str):
        return body
    if isinstance(body, dict) and "code" in body:
        return wire.problem_error(body.get("status", 0), body, None)
    return decode(body)


def _settle_all(calls: _Calls, outcomes: list[Any]) -> str | None:
    """Give the waiting calls their outcomes; return the handle of those that have none yet."""
    handle = None
    for waiting, outcome in zip(calls, outcomes, strict=False):
        if waiting.done():
            continue
        if isinstance(outcome, str):
            handle = outcome
        elif isinstance(outcome, CuteError):
            waiting.set_exception(outcome)
        else:
            waiting.set_result(outcome)
    return handle
