"""Nested `with job` blocks, as in an `ExitStack`.

A block that suppresses an exception makes those around it end normally, which marks their jobs as
done. So among the nested jobs of one `work` call, only the outermost suppresses it.
"""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar
from typing import Final


class JobStack:
    """The jobs whose blocks one thread or task has entered, and not yet left."""

    def __init__(self, runner_id: int) -> None:
        self.runner_id = runner_id
        """Id of that thread or task."""
        self._owners: dict[object, object] = {}
        """The owner of each job, outermost job first."""
        self._incoming: dict[object, Exception] = {}
        """For an outermost job, the exception that a job inside it has passed on."""

    def add(self, job: object, owner: object) -> None:
        """Add a job; `owner` is equal for the jobs of one worker."""
        self._owners[job] = owner

    def remove(self, job: object) -> None:
        """Remove a job, from any thread; a second call does nothing."""
        self._owners.pop(job, None)
        self._incoming.pop(job, None)

    def pass_on(self, job: object, error: Exception) -> bool:
        """Pass `error` to the outermost job of the same worker; return whether it leaves `job`.

        It also leaves the block of another worker's job that lies between the two.
        """
        owners = self._owners.copy()
        if job not in owners:
            return False
        outermost = next(each for each, owner in owners.items() if owner == owners[job])
        self._incoming[outermost] = error
        incoming = self._incoming.copy()
        return any(each is not job and passed is error for each, passed in incoming.items())


_stack: Final[ContextVar[JobStack | None]] = ContextVar("cute_job_stack", default=None)


def current_stack() -> JobStack:
    """Return the stack of the current task, greenlet or thread."""
    stack, runner_id = _stack.get(), _runner_id()
    if stack is None or stack.runner_id != runner_id:  # tasks and threads can inherit a context
        stack = JobStack(runner_id)
        _stack.set(stack)
    return stack


def _runner_id() -> int:
    try:
        return id(asyncio.current_task())
    except RuntimeError:  # this thread runs no event loop
        return threading.get_ident()
