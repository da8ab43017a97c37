"""The offset commits of one connection that wait for their outcome."""

from __future__ import annotations

import asyncio
from typing import Final

OFFSETS_MAX: Final = 2_000
"""Most offsets in flight on one connection, which bounds the time to apply their entry."""


class QueuedCommits:
    """A count of offsets in flight. Only the connection's current request waits on it."""

    def __init__(self) -> None:
        self.count = 0
        self._drained: asyncio.Event | None = None

    @property
    def is_full(self) -> bool:
        return self.count >= OFFSETS_MAX

    def add(self) -> None:
        self.count += 1

    def remove(self) -> None:
        self.count -= 1
        if not self.count and self._drained is not None:
            self._drained.set()
            self._drained = None

    async def drain(self) -> None:
        """Wait until each commit is applied, is refused or has timed out."""
        if self.count:
            self._drained = asyncio.Event()
            await self._drained.wait()
