"""A client that does one large exchange with a node, and repeats what is refused."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import ClassVar

from .connection import FAST, Connection, Link
from .nodes import Nodes, Role
from .protocols import Refused

_PAUSE_S = 0.5
_PAUSE_S_MAX = 3.0


class Client:
    role: ClassVar[Role] = "any"
    """The node that it needs."""

    def __init__(self, nodes: Nodes, number: int, link: Link = FAST) -> None:
        self.events = Counter[str]()
        """Numbers of `refusals`, `disconnections`, `ended subscriptions` and `lost attempts`."""
        self._nodes = nodes
        self._number = number
        self._link = link
        self._connection: Connection | None = None
        self._random = random.Random(number)

    @property
    def is_done(self) -> bool:
        raise NotImplementedError

    @property
    def moved_bytes(self) -> int:
        """Size of the responses with records, or of the acknowledged records."""
        raise NotImplementedError

    async def run(self) -> None:
        """Complete the exchange, and keep the connection. Raises Interrupted, WrongResult."""
        pause_s = _PAUSE_S
        while not self.is_done:
            try:
                await self._step(self._connection or await self._connect())
            except Refused as refusal:
                self.events["refusals"] += 1
                if refusal.args != (429,):  # another node may have to serve it
                    self.close()
            except OSError:
                self.events["disconnections"] += 1
                self.close()
            else:
                pause_s = _PAUSE_S
                continue
            await asyncio.sleep(pause_s * self._random.uniform(1, 2))
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None

    async def _connect(self) -> Connection:
        port = self._nodes.port_for(self.role, self._random)
        self._connection = await Connection.open(port, self._nodes.trust, self._link)
        try:
            await self._begin(self._connection)
        except Refused:
            self.close()
            raise
        return self._connection

    async def _begin(self, connection: Connection) -> None:
        """Prepare a new connection."""

    async def _step(self, connection: Connection) -> None:
        """Make one call. Raises Refused."""
        raise NotImplementedError
