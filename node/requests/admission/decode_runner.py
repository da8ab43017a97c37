"""Decoding of requests off the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

_PAUSE_S_MAX: Final = 0.1

T = TypeVar("T")


class DecodeRunner:
    """A runner of large decodes on a thread, one at a time: records can expand fiftyfold."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    @property
    def is_busy(self) -> bool:
        return self._lock.locked()

    async def run(self, decode: Callable[[], T]) -> T:
        """Return the result of `decode`. If it fails, the next one starts after a pause.

        A decoder holds the GIL, so refused bodies in a row would starve the event loop.
        """
        clock = asyncio.get_running_loop().time
        async with self._lock:
            began = clock()
            try:
                return await asyncio.to_thread(decode)
            except Exception:
                await asyncio.sleep(min(clock() - began, _PAUSE_S_MAX))
                raise
