"""An asyncio event loop in virtual time, so that the product's coroutines run unchanged."""

from __future__ import annotations

import asyncio
from asyncio import Handle, TimerHandle
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, TypeVarTuple

from cute_logger.replication.runtime import clock

from .runtime import SimRuntime

Ts = TypeVarTuple("Ts")


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of one process, with timers, futures and tasks but no sockets or threads."""

    def __init__(self, runtime: SimRuntime) -> None:
        super().__init__()
        self._runtime = runtime
        self._works: dict[asyncio.Task[None], None] = {}

    def time(self) -> float:
        return clock.now()

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Handle:
        handle = Handle(callback, args, self, context)
        self._runtime.call_soon(partial(_run, handle))
        return handle

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> TimerHandle:
        handle = TimerHandle(when, callback, args, self, context)
        self._runtime.call_at(when, partial(_run, handle))
        return handle

    def _timer_handle_cancelled(self, handle: TimerHandle) -> None:
        """Do nothing: a cancelled timer is skipped when its time comes."""

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine until it or the process ends; an exception in it ends the simulation."""
        task = self.create_task(work)
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        self._works[task] = None
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        del self._works[task]
        task.result()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        raise context.get("exception") or RuntimeError(context["message"])

    def kill(self) -> None:
        """Close all coroutines, as the end of the process does: none gets a result."""
        for task in self._works:
            work = task.get_coro()
            assert isinstance(work, Coroutine)
            work.close()
        self.close()


def _run(handle: Handle) -> None:
    if not handle.cancelled():
        handle._run()
