"""Numbered attempts of a write, so that none takes effect after its call has returned.

`node/http/calls.py` has the leader's side.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Final, TypeAlias, TypeVar

from ....common.attempts import ATTEMPT_HEADER, STALE_TICKET, Attempt, Ticket
from ...errors import ClientUnusable, CuteError, DiskFull, NoLeader, Unauthenticated
from ..endpoints import Endpoints
from ..links.proxies import is_from_proxy
from .call import Call
from .retry import Attempts, outcome_unknown
from .session import Session

T = TypeVar("T")
Send: TypeAlias = Callable[[Call, str, Attempts, Callable[[Any], T]], Awaitable[T | CuteError]]

TICKETS_MAX: Final = 3
"""Number of tickets with which one attempt is sent before another node is asked."""
_INCONCLUSIVE: Final = (ClientUnusable, DiskFull, Unauthenticated)


class CallIdentity:
    """The id of one call, and the number of its attempts so far."""

    def __init__(self) -> None:
        self.id = os.urandom(12).hex()
        self.number = 0
        self.is_unanswered = False
        """True if an attempt is in flight, was cancelled, or got no response."""

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Send the block's one write as further attempts of this call; its body must be the same.

        Once the leader has responded, no earlier attempt can take effect.
        """
        previous = _given_identity.get()
        _given_identity.set(self)
        try:
            yield
        finally:
            _given_identity.set(previous)  # `reset` would fail in the garbage collector's context


_given_identity: Final = ContextVar[CallIdentity | None]("call_identity", default=None)


class NumberedCall[T]:
    """The sender of one call's attempts."""

    def __init__(self, send: Send[T], session: Session, endpoints: Endpoints) -> None:
        self._send = send
        self._session = session
        self._endpoints = endpoints
        self._identity = _given_identity.get() or CallIdentity()

    async def attempt(
        self, call: Call, node: str, attempts: Attempts, decode: Callable[[Any], T]
    ) -> T | CuteError:
        """Send the next attempt, and repeat it at once if the leader asks for another ticket."""
        identity = self._identity
        identity.number += 1
        number = identity.number
        ticket = max(self._session.ticket, Ticket(self._endpoints.term))
        for _ in range(TICKETS_MAX):
            headers = {**call.headers, ATTEMPT_HEADER: str(Attempt(identity.id, number, ticket))}
            identity.is_unanswered = True
            outcome = await self._send(replace(call, headers=headers), node, attempts, decode)
            identity.is_unanswered = attempts.unanswered
            if not isinstance(outcome, CuteError) or outcome.code != STALE_TICKET:
                return outcome
            with suppress(ValueError):
                ticket = Ticket.parse(str(outcome.facts.get("ticket")))
            self._session.ticket = max(self._session.ticket, ticket)
        return NoLeader(f"{node}: the leader changed repeatedly")


def final_error(call: Call, failure: CuteError, attempts: Attempts) -> CuteError:
    """Return `failure`, or OutcomeUnknown if an unanswered attempt can still take effect.

    A leader's result rules that out, but these refusals need not come from the current leader. A
    worker's long poll keeps its refusal: the jobs that it may take return by themselves.
    """
    is_inconclusive = isinstance(failure, _INCONCLUSIVE) or is_from_proxy(failure)
    if not (is_inconclusive and call.writes and attempts.unanswered) or call.wait_s:
        return failure
    return outcome_unknown(failure)
