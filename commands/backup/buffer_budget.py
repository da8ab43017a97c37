"""A bound on the memory of concurrent copies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class BufferBudget:
    """Bytes that tasks hold for a while. Tasks get them in the order in which they ask."""

    def __init__(self, bytes_max: int) -> None:
        self._free_bytes = bytes_max
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def hold(self, size: int) -> AsyncIterator[None]:
        """Wait for `size` bytes, which must not exceed the whole budget."""
        async with self._queue:
            while size > self._free_bytes:
                self._released.clear()
                await self._released.wait()
            self._free_bytes -= size
        try:
            yield
        finally:
            self._free_bytes += size
            self._released.set()
