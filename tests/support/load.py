"""The client load that runs during a fault, with measurements of how long appends stall."""

from __future__ import annotations

import os
from collections.abc import Sequence

from cute_logger.client import AsyncClient
from cute_logger.testing.drill import load
from cute_logger.testing.drill.observations import Observations, ServedRecords
from cute_logger.testing.drill.one_node import read_from_each


class Load(load.Load):
    """Appends to `stream` through all nodes until cancelled, and records every response."""

    def __init__(self, urls: Sequence[str], stream: str) -> None:
        super().__init__(urls, stream, Observations())
        self.struck_at = 0.0
        """When the write gap starts to count, on the clock of `seen`; `strike` sets it."""
        self.remarks: list[str] = []
        """Notes on what a node did where several behaviours are valid."""

    async def goes_on(self, appends: int = 50, deadline_s: float = 120) -> None:
        await super().goes_on(appends, deadline_s)

    def strike(self) -> None:
        self.struck_at = self.seen.now()

    def gap_s(self) -> float:
        """Return the longest time without an acknowledgement since the fault began."""
        last = max(each.ended for each in self.seen.acknowledged())
        return max(after - before for before, after in self.seen.gaps(self.struck_at, last))

    def first_after_strike_s(self) -> float:
        """Return the seconds from `strike` until an append that began after it was acknowledged."""
        told = self.seen.acknowledged()
        return min(each.ended for each in told if each.began > self.struck_at) - self.struck_at

    def slowest_s(self) -> float:
        """Return the longest time that a client waited for an acknowledgement."""
        return max(each.ended - each.began for each in self.seen.acknowledged())

    async def append_large(self, count: int, size_bytes: int) -> None:
        """Append records that fill several segments."""
        async with AsyncClient(self.urls) as client:
            for _ in range(count):
                await self.produce(client, b" " + os.urandom(size_bytes))

    async def served_by(self, *urls: str) -> list[ServedRecords]:
        """Return the stream's current records as each of these nodes serves them."""
        async with AsyncClient(self.urls) as client:
            return [*(await read_from_each(client, urls, self.stream)).values()]
