"""Decoding of requests off the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

_PAUSE_S_MAX: Final = 0.1


class DecodeRunner:
    """A runner of decodes on a thread, one at a time: records can expand fiftyfold.

    Up to `together` of them go to the thread at once, and keep their results until all are done.
    On a busy event loop, the way there and back takes longer than a small decode.
    """

    def __init__(self, together: int = 1) -> None:
        self._together = together
        self._waiting: list[tuple[Callable[[], Any], asyncio.Future[Any]]] = []
        self._task: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        return self._task is not None

    async def run[T](self, decode: Callable[[], T]) -> T:
        """Return the result of `decode`. If it fails, the next one starts after a pause.

        A decoder holds the GIL, so refused bodies in a row would starve the event loop.
        """
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.append((decode, future))
        self._task = self._task or asyncio.create_task(self._work())
        try:
            return await future
        finally:
            del future  # with its error's traceback, a cycle that would keep the body until a GC

    async def _work(self) -> None:
        try:
            while self._drop_cancelled():
                await self._run_next()
        finally:
            self._task = None

    def _drop_cancelled(self) -> bool:
        """Return whether any decode is still wanted."""
        self._waiting = [each for each in self._waiting if not each[1].cancelled()]
        return bool(self._waiting)

    async def _run_next(self) -> None:
        """Run the oldest decodes, up to the first that fails."""
        clock, results = asyncio.get_running_loop().time, list[Any]()
        began, decodes = clock(), [decode for decode, _ in self._waiting[: self._together]]
        try:
            try:
                await asyncio.to_thread(results.extend, (decode() for decode in decodes))
            finally:
                while results:
                    self._finish_oldest(asyncio.Future.set_result, results.pop(0))
        except Exception as error:
            await asyncio.sleep(min(clock() - began, _PAUSE_S_MAX))
            self._finish_oldest(asyncio.Future.set_exception, error)

    def _finish_oldest[T](
        self, finish: Callable[[asyncio.Future[Any], T], None], outcome: T
    ) -> None:
        _, future = self._waiting.pop(0)
        if not future.cancelled():
            finish(future, outcome)
