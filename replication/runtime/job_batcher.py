"""Short jobs that are sent to a worker thread, and completed, as one batch.

A thread switch costs more than a look-up. And if the look-ups for the conditions of concurrent
appends came back one by one, each append would be proposed in a Raft entry of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from .runtime import Runtime, WorkerThread


class JobBatcher:
    """Starts a job at once if none is running; those submitted meanwhile share the next switch."""

    def __init__(self, runtime: Runtime, thread: WorkerThread) -> None:
        self._runtime = runtime
        self._thread = thread
        self._waiting: dict[asyncio.Future[Any], Callable[[], Any]] = {}
        self._is_running = False

    async def run[T](self, job: Callable[[], T]) -> T:
        """Run `job` on the worker thread; return its result, or raise its exception."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting[result] = job
        if not self._is_running:
            self._start_batch()
        return await result

    def _start_batch(self) -> None:
        waiting, self._waiting = self._waiting, {}
        self._is_running = True

        def run_all() -> list[tuple[Any, Exception | None]]:
            return [_call_capturing_error(job) for job in waiting.values()]

        def on_done(outcomes: Future[list[tuple[Any, Exception | None]]]) -> None:
            self._is_running = False
            if self._waiting:
                self._start_batch()
            for result, (value, error) in zip(waiting, outcomes.result(), strict=True):
                if result.cancelled():
                    continue
                if error is not None:
                    result.set_exception(error)
                else:
                    result.set_result(value)

        self._runtime.run(self._thread, run_all, on_done)


def _call_capturing_error(job: Callable[[], Any]) -> tuple[Any, Exception | None]:
    try:
        return job(), None
    except Exception as error:
        return None, error
