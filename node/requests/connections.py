"""The register of a node's client connections."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Protocol

from .activity.summary import UnsentResponse


class Evictable(Protocol):
    """An idle connection that can be closed to make room for a new one."""

    def evict(self) -> None: ...


class Dismissible(Protocol):
    """A connection that an unfit node closes if its client would wait in vain."""

    def close_if_waiting(self) -> None: ...

    def unsent_response(self) -> UnsentResponse | None: ...


class Connections:
    """The open connections of all protocols.

    Connections add and remove their own entries, which saves calls on the path of each request.
    """

    def __init__(self) -> None:
        self.count = 0
        """Number of connections that hold a `ConnectionSlot`."""
        self.idle: dict[Evictable, None] = {}
        """Connections that are waiting for their client, longest idle first."""
        self.non_http: set[asyncio.Transport] = set()
        """Connections that use another protocol than HTTP, or whose protocol is not known yet."""
        self.binary: dict[Dismissible, None] = {}
        """Framed, Kafka and relay connections."""

    def evict_longest_idle(self) -> None:
        """Close the connection that has been idle longest, if any is idle."""
        if self.idle:
            next(iter(self.idle)).evict()

    def close_waiting(self) -> None:
        """Close the binary connections whose clients would wait in vain on an unfit node."""
        for connection in list(self.binary):
            connection.close_if_waiting()

    def unsent_on_binary(self) -> Iterator[UnsentResponse]:
        """Return what waits for the clients of the binary connections."""
        return filter(None, (connection.unsent_response() for connection in self.binary))

    def close_non_http(self) -> None:
        for transport in list(self.non_http):
            transport.close()
