"""Limits on the number of open connections, and on the wait for their first request."""

from __future__ import annotations

import asyncio
from typing import Final

from ...replication.runtime import gc_tuning
from .admission.time_slices import CpuShare
from .context import Context
from .stalls import ConnectionInput, Period

FIRST_REQUEST_TIMEOUT_S: Final = 30.0
"""Time after which a connection without a first request is closed."""


class ConnectionSlot:
    """One connection's entry in the node's count of open connections, with its idle state.

    Beyond `connections_max`, the node closes the connection that has kept it waiting longest: for a
    request, the rest of a body, or room for a response. If it waits for none, the new client gets a
    too-many-connections error; beyond twice the limit it is disconnected. A low open file limit
    lowers both bounds.
    """

    __slots__ = (
        "_context",
        "_silence",
        "_transport",
        "address",
        "input",
        "is_released",
        "is_surplus",
        "share",
        "unwritten_bytes",
    )

    def __init__(self, context: Context, transport: asyncio.Transport, opened_in: Period) -> None:
        self._context = context
        self.input = ConnectionInput(context.stalls, transport, opened_in)
        self.share = CpuShare("")
        self._transport = transport
        peer = transport.get_extra_info("peername")
        self.address = str(peer[0]) if peer else None
        """The client's IP address."""
        self._silence: asyncio.TimerHandle | None = None
        self.is_released = False
        self.unwritten_bytes = 0
        """Size of the events that a streaming read holds until its client has read earlier ones."""
        shares = context.shares
        limit = min(context.config.connections_max, shares.connections)
        connections = context.connections
        if connections.count >= limit:
            connections.evict_longest_idle()
        connections.count += 1
        gc_tuning.set_threshold(connections.count)
        self.is_surplus = connections.count > limit
        if connections.count > min(2 * limit, shares.connections + shares.refused):
            transport.abort()
            return
        loop = asyncio.get_running_loop()
        self._silence = loop.call_later(FIRST_REQUEST_TIMEOUT_S, transport.close)
        self.mark_idle()

    @property
    def stream(self) -> str | None:
        """The stream of the latest request, which stands in for the next one's until it is read."""
        return self._context.load.connections.get(self)

    @stream.setter
    def stream(self, name: str | None) -> None:
        if not self.is_released:
            self._context.load.connections[self] = name
            self.share.stream = name or ""

    @property
    def unsent_bytes(self) -> int:
        """The part of the response budget that waits for this client."""
        return (
            0
            if self.is_released
            else self._transport.get_write_buffer_size() + self.unwritten_bytes
        )

    def mark_idle(self) -> None:
        """Mark the connection as idle: the node waits for the client."""
        if not self.is_released:
            self._context.connections.idle[self] = None

    def mark_active(self) -> None:
        """Mark the connection as active, which exempts it from eviction."""
        self._context.connections.idle.pop(self, None)
        if self._silence is not None:
            self.end_first_wait()

    def end_first_wait(self) -> None:
        """Lift the time limit of the first request."""
        if self._silence is not None:
            self._silence.cancel()
            self._silence = None

    def evict(self) -> None:
        self._transport.abort()
        self.release()

    def release(self) -> None:
        """Free the slot of a lost connection."""
        if not self.is_released:
            self.is_released = True
            self.input.close()
            self._context.connections.count -= 1
            self._context.load.connections.pop(self, None)
            gc_tuning.set_threshold(self._context.connections.count)
            self.mark_active()
