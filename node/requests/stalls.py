"""Stalls of this node's process, and the requests that may have waited through one.

Stalls divide the node's life into *periods*. Each request gets the earliest period in which it may
have been sent, so it has waited if that period has ended. A connection enters the new period once
it has no input left, and new connections do once the queue of the listening socket is empty.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Final, Protocol, cast

from ...common.tls.handshakes import ACCEPTED_MAX, BACKLOG
from ...replication.runtime import clock

STALL_S: Final = 1.0
"""Time without a `Stalls.tick` after which the node has stalled."""
_QUEUED_MAX: Final = BACKLOG + 1 + ACCEPTED_MAX
"""Limit on a listening socket's connections that have no protocol yet."""


class Socket(Protocol):
    def fileno(self) -> int: ...


@dataclass(slots=True, eq=False)
class Period:
    """The time between two stalls."""

    ended_at: float = inf
    """The `clock.now` within the stall that has ended the period."""


class Stalls:
    """The current period, and the sources of requests that may still be in an earlier one."""

    def __init__(self) -> None:
        self.current = Period()
        self.inputs: dict[ConnectionInput, None] = {}
        self.listening: Sequence[Socket] = ()
        self._stalls_at = inf
        """Time at which the current period ends, unless there is a tick before."""
        self._accepting = self.current
        """The earliest period in which a connection that is not accepted yet was opened."""
        self._queued_max = 0
        """Number of connections after which all of an earlier period have been accepted."""

    def tick(self) -> None:
        """Record that the event loop runs. Called several times in `STALL_S`."""
        self.notice()
        self._stalls_at = clock.now() + STALL_S
        self._advance_accepting()

    def notice(self) -> None:
        """Begin a new period if the node has just stalled.

        This must precede the response to a creation or deletion, or the caller's next request would
        count as one that has waited.
        """
        self.has_ended(self.current)

    def has_ended(self, period: Period | None) -> bool:
        """Return whether the node has stalled since `period` began, even just now."""
        if period is None:
            return False
        if clock.now() > self._stalls_at:
            self._begin_period()
        return period is not self.current

    def accept(self) -> Period:
        """Return the period of a connection that was just accepted."""
        self._queued_max -= 1
        self._advance_accepting()
        return self._accepting

    def _begin_period(self) -> None:
        self.current.ended_at = self._stalls_at
        self.current = Period()
        self._stalls_at = clock.now() + STALL_S
        self._queued_max = _QUEUED_MAX * len(self.listening)
        self._advance_accepting()
        for each in self.inputs:
            each.advance()

    def _advance_accepting(self) -> None:
        if self._accepting is self.current:
            return
        if self._queued_max <= 0 or not any(map(_is_readable, self.listening)):
            # The connections that asyncio has already accepted get their protocols first.
            asyncio.get_running_loop().call_soon(self._set_accepting, self.current)

    def _set_accepting(self, period: Period) -> None:
        self._accepting = period


class ConnectionInput:
    """The requests that one connection has yet to begin."""

    __slots__ = ("_stalls", "_transport", "is_behind", "is_buffered", "period")

    def __init__(self, stalls: Stalls, transport: asyncio.Transport, period: Period) -> None:
        self._stalls = stalls
        self._transport = transport
        self.period = period
        """The earliest period in which the next request may have been sent."""
        self.is_behind = True
        """False while `advance` has nothing to do, so that a busy path can save the call."""
        self.is_buffered: Callable[[], bool] = bool
        """A function that returns whether the protocol holds input for later, or expects more."""
        stalls.inputs[self] = None
        self.advance()

    def advance(self) -> None:
        """Enter the current period if no input is left.

        A protocol calls this after it has begun requests, and before it responds to them. So the
        retry of a refused request is not taken for another one that has waited.
        """
        current = self._stalls.current
        if self.period is not current and not (self.is_buffered() or self._has_unread_bytes()):
            self.period = current
        self.is_behind = self.period is not current

    def close(self) -> None:
        del self._stalls.inputs[self]
        self.is_buffered = bool  # a cycle would keep the connection until the next GC

    def _has_unread_bytes(self) -> bool:
        transport = self._transport
        if transport.is_closing():
            return True  # its socket may be gone
        tls = transport.get_extra_info("ssl_object")
        if tls is not None and (tls.pending() or cast("Any", transport).get_read_buffer_size()):
            return True
        return _is_readable(transport.get_extra_info("socket"))


def _is_readable(socket: Socket | None) -> bool:
    if socket is None or socket.fileno() < 0:
        return False
    poll = select.poll()
    poll.register(socket, select.POLLIN)
    events = poll.poll(0)
    poll.unregister(socket)
    return bool(events)
