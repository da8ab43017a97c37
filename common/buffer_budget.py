"""A bound on the memory of concurrent tasks, which wait for it in turn."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class BufferBudget:
    """Bytes that tasks hold for a while. Tasks get them in the order in which they ask.

    A size above the whole budget counts as the whole budget, so its task runs alone.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._free_bytes = bytes_max
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    async def take(self, size: int) -> None:
        """Wait for `size` bytes. The caller passes the same size to `give_back`."""
        size = min(size, self.bytes_max)
        async with self._queue:
            while size > self._free_bytes:
                self._released.clear()
                await self._released.wait()
            self._free_bytes -= size

    def give_back(self, size: int) -> None:
        self._free_bytes += min(size, self.bytes_max)
        self._released.set()

    @asynccontextmanager
    async def hold(self, size: int) -> AsyncIterator[None]:
        """Wait for `size` bytes, and hold them during the block."""
        await self.take(size)
        try:
            yield
        finally:
            self.give_back(size)
