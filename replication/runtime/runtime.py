"""The engine's environment: clocks, an event loop, and threads that may block.

Everything that the engine needs from outside goes through this interface, so that a simulator can
supply its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import secrets
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, Protocol

QUICK_S = 0.002
"""The event loop blocks on jobs that usually take less than this many seconds.

It blocks for at most twice this time.
"""
_UNSET: Any = object()


class WorkerThread(enum.Enum):
    """The worker threads; the jobs of each run one after the other.

    The write-ahead log has its thread to itself: an append's fsync must not queue behind a
    checkpoint's.
    """

    WAL = "wal"
    STREAMS = "streams"
    INDEX = "index"
    """The thread of secondary indexes, which no append or read waits for."""
    RELOAD = "reload"
    """The thread that reads evicted WAL entries back, for which a commit may be waiting.

    Since it is nearly always idle, it also writes the commit marks, which need no fsync.
    """


class Runtime(Protocol):
    def wall_ms(self) -> int:
        """Return the wall clock, ms since the epoch; it may jump."""

    def call_soon(self, callback: Callable[[], None], /) -> object: ...
    def call_at(self, when: float, callback: Callable[[], None], /) -> object:
        """Call `callback` at the `clock.now` time `when`, or slightly later."""

    def run[T](
        self, thread: WorkerThread, job: Callable[[], T], done: Callable[[Future[T]], None]
    ) -> None:
        """Run `job` on the worker thread, then `done` on the loop with the job's future."""

    def may_wait(self, seconds: float) -> bool:
        """Return whether the event loop may block on a job expected to take `seconds`."""

    def run_quickly[T](
        self, thread: WorkerThread, job: Callable[[], T], done: Callable[[Future[T]], None]
    ) -> Future[T] | None:
        """Run `job` on the worker thread and wait for it briefly. Return its future if it ends in
        time; else return None, and call `done` later as `run` does.
        """

    def token(self) -> str:
        """Return a fresh random identifier."""


class FinishedFuture(Future[Any]):
    """A lock-free future for a finished job; `Future`'s locks cost as much as a small append."""

    def __init__(self) -> None:
        self._result = _UNSET
        self._exception: BaseException | None = None

    @classmethod
    def of(cls, job: Callable[[], Any]) -> FinishedFuture:
        """Run `job`, and return a future with its result or exception."""
        done = cls()
        try:
            done.set_result(job())
        except BaseException as error:
            done.set_exception(error)
        return done

    def set_result(self, result: Any) -> None:
        self._result = result

    def set_exception(self, exception: BaseException | None) -> None:
        self._exception = exception

    def result(self, timeout: float | None = None) -> Any:
        if self._exception is not None:
            raise self._exception
        assert self._result is not _UNSET, "the job has not ended"
        return self._result

    def exception(self, timeout: float | None = None) -> BaseException | None:
        return self._exception


class TimedWait:
    """A timed, blocking wait for a job; after a timeout, the worker passes the result to `late`."""

    def __init__(self, late: Callable[[Future[Any]], None]) -> None:
        self._late = late
        self._result: Future[Any]
        self._ended = threading.Lock()
        self._ended.acquire()
        self._decided = threading.Lock()
        """Lock taken by whichever is first: the job that ends, or the loop that gives up."""

    def on_done(self, result: Future[Any]) -> None:
        """Deliver the job's result; called on the worker thread."""
        self._result = result
        if self._decided.acquire(blocking=False):
            self._ended.release()
        else:
            self._late(result)

    def result(self, timeout_s: float) -> Future[Any] | None:
        """Wait on the loop for the job's result; None if it takes longer."""
        if not self._ended.acquire(timeout=timeout_s):
            if self._decided.acquire(blocking=False):
                return None
            self._ended.acquire()
        return self._result


class SerialExecutor:
    """One worker thread: runs jobs in order and hands each result back to the loop.

    A job that hangs in the disk cannot keep the process from ending: the thread is a daemon.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, thread: WorkerThread) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Future[Any]], None]] | None]
        self._jobs = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=f"cute-{thread.value}", daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], Any], done: Callable[[Future[Any]], None]) -> None:
        self._jobs.put((job, partial(self._deliver, done)))

    def finish(
        self, job: Callable[[], Any], done: Callable[[Future[Any]], None], timeout_s: float
    ) -> Future[Any] | None:
        """Submit a job and block for up to `timeout_s`; return its future.

        After a timeout, returns None and calls `done` on the event loop when the job ends.
        """
        wait = TimedWait(partial(self._deliver, done))
        self._jobs.put((job, wait.on_done))
        return wait.result(timeout_s)

    def _run(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, ended = item
            ended(FinishedFuture.of(job))
            del item, job, ended  # an idle thread must not keep what its last job referred to

    def _deliver(self, done: Callable[[Future[Any]], None], future: Future[Any]) -> None:
        with contextlib.suppress(RuntimeError):  # closed: the process is ending anyway
            self._loop.call_soon_threadsafe(done, future)

    def close(self) -> None:
        """Wait for the jobs that were submitted, and end. Blocks."""
        self._jobs.put(None)
        self._thread.join()


class AsyncioRuntime:
    """The production `Runtime`, on the running event loop."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.call_soon: Callable[[Callable[[], None]], object] = loop.call_soon
        self.call_at: Callable[[float, Callable[[], None]], object] = loop.call_at
        self._threads = {thread: SerialExecutor(loop, thread) for thread in WorkerThread}

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def run[T](
        self, thread: WorkerThread, job: Callable[[], T], done: Callable[[Future[T]], None]
    ) -> None:
        self._threads[thread].submit(job, done)

    def may_wait(self, seconds: float) -> bool:
        return seconds < QUICK_S

    def run_quickly[T](
        self, thread: WorkerThread, job: Callable[[], T], done: Callable[[Future[T]], None]
    ) -> Future[T] | None:
        return self._threads[thread].finish(job, done, 2 * QUICK_S)

    def token(self) -> str:
        return secrets.token_hex(16)

    def close(self) -> None:
        """Wait for the submitted jobs and stop the threads. Blocks."""
        for thread in self._threads.values():
            thread.close()


def raise_if_failed(done: Future[Any]) -> None:
    """Raise the job's exception, if any; its result does not matter."""
    done.result()


def take_step[T](steps: Generator[None, None, T]) -> Future[T] | None:
    """Run a generator until it yields; once it has ended, return its result or its exception."""
    outcome = FinishedFuture()
    try:
        next(steps)
    except StopIteration as end:
        outcome.set_result(end.value)
    except Exception as error:
        outcome.set_exception(error)
    else:
        return None
    return outcome


class Jobs:
    """Jobs and timers of one engine: an exception in their callbacks ends the node."""

    def __init__(self, runtime: Runtime, guard: Callable[..., None]) -> None:
        """Run callbacks through `guard(step, *args)`, which skips them once the engine stops."""
        self._runtime = runtime
        self._guard = guard

    def run[T](
        self,
        thread: WorkerThread,
        job: Callable[[], T],
        done: Callable[[Future[T]], None] = raise_if_failed,
    ) -> None:
        """Run `job` on the worker thread, then `done` on the loop."""
        self._runtime.run(thread, job, partial(self._guard, done))

    def run_steps[T](
        self,
        thread: WorkerThread,
        steps: Generator[None, None, T],
        done: Callable[[Future[T]], None] = raise_if_failed,
    ) -> None:
        """Like `run`, for a generator: other jobs of the thread run wherever it yields."""

        def on_step_done(step: Future[Future[T] | None]) -> None:
            if (outcome := step.result()) is None:
                self.run_steps(thread, steps, done)
            else:
                done(outcome)

        self.run(thread, partial(take_step, steps), on_step_done)

    def call_at(self, when: float, step: Callable[[], None]) -> None:
        """Call `step` on the event loop at the `clock.now` time `when`, or slightly later."""
        self._runtime.call_at(when, partial(self._guard, step))
