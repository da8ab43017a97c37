"""The leader's memory of recent calls, by which it recognizes a late copy of a request.

A *call* is one write of a program, and an *attempt* is one request for it. An attempt can wait in
a socket, a proxy or a frozen node until long after its call has returned. It has no effect then:

- It carries a *ticket*, which names a term. Only that term's leader executes it.
- That leader executes it only if its number is above all that it has seen for the call.
- The memory is bounded. The ticket also names a *window*, and is stale once the calls of that
  window are forgotten.

Nothing here is replicated, so a new leader executes a call again if that has not returned yet.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from ...common.attempts import NO_TICKET, Ticket
from ...replication.api.permits import Permit

WINDOW_CALLS: Final = 5_000
"""Number of calls in a window. The current window and the previous one are remembered."""


class SavedResponse(NamedTuple):
    status: int
    content_type: str | None
    body: bytes | None


@dataclass(slots=True)
class CallState:
    """The newest attempt of a call, and the call's response once an attempt has succeeded."""

    digest: int
    permit: Permit
    number: int = 0
    response: SavedResponse | None = None
    running: int = 0
    """Number of attempts that are being handled, which keep the call from being forgotten."""


class RecentCalls:
    """The calls that this node has executed in the newest term in which it led."""

    def __init__(self) -> None:
        self._ticket = NO_TICKET
        self._current: dict[bytes, CallState] = {}
        self._previous: dict[bytes, CallState] = {}

    def ticket(self, term: int) -> Ticket:
        """Return the ticket for new attempts; `term` is the one in which this node leads."""
        if term != self._ticket.term:
            self._ticket = Ticket(term, 0)
            self._current = {}
            self._previous = {}
        return self._ticket

    def covers(self, ticket: Ticket, term: int) -> bool:
        """Return whether every call that was executed since `ticket` was issued is remembered."""
        newest = self.ticket(term)
        return ticket.term == term and newest.window - ticket.window in (0, 1)

    def remember(self, key: bytes, digest: int) -> CallState:
        """Return the state of a call, and keep it for as long as the current ticket is valid."""
        call = self._current.get(key) or self._previous.pop(key, None)
        if call is None:
            call = CallState(digest, Permit(self._ticket.term))
        self._current[key] = call
        if len(self._current) >= WINDOW_CALLS:
            self._open_window()
        return call

    def _open_window(self) -> None:
        running = {key: call for key, call in self._previous.items() if call.running}
        self._previous = self._current | running
        self._current = {}
        self._ticket = Ticket(self._ticket.term, self._ticket.window + 1)
