"""The main loop of a blocking worker: its threads, stop signals and time limit.

Handlers run on daemon threads, so that Python does not wait for a hung one at exit. It does wait
for the thread pools and child processes that a handler has started. The calling thread only watches
the handlers.

A job that exceeds the time limit may merely be waiting for another job's lock. So while several
handlers are stuck, none of their jobs becomes a dead letter. A last attempt is left to the rules
for crashes (`suspects.py`): its lease expires, and it runs again alone.
"""

from __future__ import annotations

import inspect
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextvars import copy_context
from datetime import timedelta
from math import inf
from time import monotonic
from typing import NamedTuple, Protocol

from ..errors import LeaseLost
from ..host.loggers import get_logger
from ..parameters.arguments import checked_count
from .backoff import checked_seconds
from .job import Job
from .stop_signals import handling_stop_signals

_log = get_logger(__name__)

WATCH_S = 0.1
"""Interval between two checks of the time limit and the grace period."""
JOIN_S = 5.0
"""Longest final wait for the threads that are outside the handler, and may be ending a job."""


class Jobs(Protocol):
    """A blocking worker, over which several threads may loop."""

    def __iter__(self) -> Iterator[Job]: ...

    @property
    def is_stopped(self) -> bool: ...

    def stop(self) -> None: ...

    def _always_prefetch(self) -> None:
        """Take every job as prefetched, so that its first lost lease costs no attempt."""

    def _expect_jobs_of(self, seconds: float) -> None:
        """Let a last attempt wait for running jobs of this length."""

    def _let_expire(self, job: Job) -> None:
        """Stop renewing the lease of `job`, and report no outcome."""


class _Running(NamedTuple):
    thread: threading.Thread
    deadline: float


class Runner:
    """One call of `SyncWorker.run`."""

    def __init__(
        self,
        jobs: Jobs,
        handler: Callable[[Job], object],
        threads: int,
        time_limit: float | timedelta | None,
        grace: float | timedelta,
    ) -> None:
        """Raises TypeError or ValueError for an invalid argument."""
        if not callable(handler):
            raise TypeError(f"handler: expected a function, got {type(handler).__name__}")
        if inspect.iscoroutinefunction(handler):
            raise TypeError("handler: expected a blocking function; for async def, use AsyncClient")
        self._limit_s = inf if time_limit is None else checked_seconds("time_limit", time_limit)
        if self._limit_s <= 0:
            raise ValueError(f"time_limit: expected more than 0 seconds, got {self._limit_s}")
        self._grace_s = checked_seconds("grace", grace)
        if self._grace_s < 0:
            raise ValueError(f"grace: expected 0 seconds or more, got {self._grace_s}")
        self._thread_count = checked_count("threads", threads, least=1)
        self._jobs = jobs
        self._handler = handler
        self._threads: list[threading.Thread] = []
        """The threads to wait for, which excludes those whose job was taken from them."""
        self._running: dict[Job, _Running] = {}
        """The jobs that are in the handler. The thread that removes one decides its outcome."""
        self._overdue: dict[Job, TimeoutError] = {}
        self._errors: list[BaseException] = []
        self._is_over = False
        """True once no further call of the handler may begin."""
        self.stop_signal: int | None = None
        """Number of the first stop signal, if one has arrived."""

    # ---- the calling thread

    def run(self) -> None:
        """Run jobs until the worker stops; then raise the first error, if there was one."""
        if self._thread_count > 1 and self._limit_s < inf:
            self._jobs._always_prefetch()
            self._jobs._expect_jobs_of(self._limit_s)
        with handling_stop_signals(self._on_signal):
            try:
                self._start_threads()
                self._watch()
            finally:
                self._finish()
        if self._errors:
            raise self._errors[0]

    def _on_signal(self, number: int) -> None:
        # Not for SIGTERM, which arrives twice if a wrapper forwards the signal of its group.
        if number == signal.SIGINT and self._jobs.is_stopped:
            self._grace_s = 0
        self.stop_signal = self.stop_signal or number
        self._jobs.stop()

    def _start_threads(self) -> None:
        for number in range(1, self._thread_count + 1):
            thread = threading.Thread(
                target=copy_context().run, args=[self._loop], name=f"cute-job-{number}", daemon=True
            )
            thread.start()
            self._threads.append(thread)

    def _watch(self) -> None:
        """Enforce the time limit until all threads have ended or hang, or the grace is over."""
        stopped_at = inf
        while alive := [thread for thread in self._threads if thread.is_alive()]:
            alive[0].join(WATCH_S)
            now = monotonic()
            for job, running in self._running.copy().items():
                if now >= running.deadline and self._take_over(job):
                    self._time_out(job, running.thread)
            if self._jobs.is_stopped:
                stopped_at = min(stopped_at, now)
            if now >= stopped_at + self._grace_s:
                return

    def _take_over(self, job: Job) -> bool:
        """Take a job from its thread; return False if its handler has just returned."""
        running = self._running.pop(job, None)
        if running is not None:
            self._threads.remove(running.thread)
        return running is not None

    def _time_out(self, job: Job, thread: threading.Thread) -> None:
        """Stop the worker. The job stays leased until the end, because its thread still runs."""
        error = TimeoutError(
            f"job at offset {job.record.offset} of stream {job._stream}"
            f" exceeded its time limit of {self._limit_s:g} s"
        )
        if frame := sys._current_frames().get(thread.ident or 0):  # a greenlet has none
            stack = "".join(traceback.format_stack(frame)).rstrip()
            error.add_note(f"Stack of its thread (most recent call last):\n{stack}")
        self._overdue[job] = error
        self._stop_with(error)
        _log.warning("%s; the worker is stopping", error, extra={"offset": job.record.offset})

    def _finish(self) -> None:
        """End the overdue jobs, and release the others that still run."""
        self._is_over = True
        self._jobs.stop()
        stuck_count = len(self._overdue) + len(self._running)
        for job, error in self._overdue.items():
            if stuck_count > 1 and job._is_last_attempt and not job._has_outcome:
                self._leave_for_rerun(job)
            else:
                job.__exit__(TimeoutError, error, None)
        for job in filter(self._take_over, self._running.copy()):
            job._release()
            _log.warning(
                "job at offset %s of stream %s was still running at shutdown, and is released",
                job.record.offset,
                job._stream,
                extra={"offset": job.record.offset},
            )
        deadline = monotonic() + JOIN_S
        for thread in self._threads:
            thread.join(max(0, deadline - monotonic()))

    def _leave_for_rerun(self, job: Job) -> None:
        """Let the lease expire. A released job would hang beside the others again, for ever."""
        job._leave_block()
        self._jobs._let_expire(job)
        _log.warning(
            "job at offset %s of stream %s may have been blocked by another job:"
            " its last attempt runs again alone when its lease has expired",
            job.record.offset,
            job._stream,
            extra={"offset": job.record.offset},
        )

    def _stop_with(self, error: BaseException) -> None:
        self._errors.append(error)
        self._jobs.stop()

    # ---- the handlers' threads

    def _loop(self) -> None:
        thread = threading.current_thread()
        try:
            for job in self._jobs:
                self._run_job(job, thread)
        except BaseException as error:
            self._stop_with(error)

    def _run_job(self, job: Job, thread: threading.Thread) -> None:
        """Call the handler as if inside `with job`, except that the job can be taken over."""
        try:
            job.__enter__()
        except LeaseLost:  # the process was suspended just after it took the job
            job._release()
            return
        self._running[job] = _Running(thread, monotonic() + self._limit_s)
        try:
            has_run = not self._is_over and self._call_handler(job)
        except BaseException as error:
            if self._running.pop(job, None) and not job.__exit__(type(error), error, None):
                raise
            return
        if not self._running.pop(job, None):
            return
        if has_run:
            job.__exit__(None, None, None)
        else:
            job._release()

    def _call_handler(self, job: Job) -> bool:
        """Return False, and stop the worker, if the call has not run the handler's body."""
        result = self._handler(job)
        if result is None:
            return True
        if inspect.iscoroutine(result) or inspect.isgenerator(result):
            result.close()
        elif not inspect.isasyncgen(result):
            return True
        got = f"one whose {type(result).__name__} would never run"
        self._stop_with(TypeError(f"handler: expected a blocking function, got {got}"))
        return False
