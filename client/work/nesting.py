"""Nested `with job` blocks, as in an `ExitStack`.

A block that suppresses an exception makes those around it end normally, which marks their jobs as
done. So among the nested jobs of one `work` call, only the outermost suppresses it.
"""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar
from typing import Any, Final, Protocol


class _Job(Protocol):
    _has_ended: bool

    def _has_same_worker(self, other: Any) -> bool: ...


class JobStack:
    """The jobs whose blocks one thread or task has entered, and not yet left."""

    def __init__(self, runner_id: int) -> None:
        self.runner_id = runner_id
        """Id of that thread or task."""
        self.jobs: dict[_Job, Exception | None] = {}
        """The jobs, outermost first, each with the exception that an inner job has passed to it.

        Any thread may remove a job.
        """

    def pass_on(self, job: _Job, error: Exception) -> bool:
        """Pass `error` to the outermost job of the same worker; return whether it leaves `job`.

        It also leaves the block of another worker's job that lies between the two.
        """
        jobs = self.jobs.copy()
        outermost = next(filter(job._has_same_worker, jobs), job)
        if outermost is job:
            return any(other is not job and passed is error for other, passed in jobs.items())
        self.jobs[outermost] = error
        if outermost._has_ended:  # another thread has just ended it
            self.jobs.pop(outermost, None)
        return True


_stack: Final[ContextVar[JobStack | None]] = ContextVar("cute_job_stack", default=None)


def current_stack() -> JobStack:
    """Return the stack of the current task, greenlet or thread."""
    try:
        runner_id = id(asyncio.current_task())
    except RuntimeError:  # this thread runs no event loop
        runner_id = threading.get_ident()
    stack = _stack.get()
    if stack is None or stack.runner_id != runner_id:  # tasks and threads can inherit a context
        stack = JobStack(runner_id)
        _stack.set(stack)
    return stack
