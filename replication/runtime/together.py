"""Short jobs that are sent to a worker thread, and completed, as one batch.

Appends that arrive at once should share a Raft entry. If the look-ups for their conditions came
back one by one, the first would be proposed alone, and an entry costs more than many look-ups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from .runtime import Runtime, WorkerThread

T = TypeVar("T")


class Together:
    """Batches the jobs submitted in one event loop iteration into one worker thread job."""

    def __init__(self, runtime: Runtime, thread: WorkerThread) -> None:
        self._runtime = runtime
        self._thread = thread
        self._waiting: dict[asyncio.Future[Any], Callable[[], Any]] = {}

    async def run(self, job: Callable[[], T]) -> T:
        """Run `job` on the worker thread; return its result, or raise its exception."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._begin)
        result: asyncio.Future[T] = loop.create_future()
        self._waiting[result] = job
        return await result

    def _begin(self) -> None:
        waiting, self._waiting = self._waiting, {}

        def run_all() -> list[tuple[Any, Exception | None]]:
            return [_outcome(job) for job in waiting.values()]

        def ended(outcomes: Future[list[tuple[Any, Exception | None]]]) -> None:
            for result, (value, error) in zip(waiting, outcomes.result(), strict=True):
                if result.cancelled():
                    continue
                if error is not None:
                    result.set_exception(error)
                else:
                    result.set_result(value)

        self._runtime.run(self._thread, run_all, ended)


def _outcome(job: Callable[[], Any]) -> tuple[Any, Exception | None]:
    try:
        return job(), None
    except Exception as error:
        return None, error
