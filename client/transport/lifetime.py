"""A client's lifetime: on one event loop, until it is closed."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ..errors import ClientUnusable


class Lifetime:
    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        """The first event loop that the client was used on, which owns its connections."""
        self._end = asyncio.Event()

    def check_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running event loop. Raises ClientUnusable if it is not the client's."""
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
        elif self._loop is not loop:
            raise ClientUnusable(
                "this client was used on another event loop, or before a fork: "
                "each asyncio.run and each process needs a client of its own"
            )
        return loop

    async def sleep(self, seconds: float) -> None:
        """Wait, but no longer than until the client is closed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._end.wait()

    def end(self) -> None:
        self._end.set()

    @property
    def is_over(self) -> bool:
        return self._end.is_set()
