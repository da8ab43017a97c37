"""One process's event loop and threads, in virtual time (a `replication.runtime.Runtime`)."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import Any, Protocol

from cute_logger.replication.runtime.runtime import FinishedFuture, WorkerThread
from cute_logger.storage.wal.flush import Flush

from .clock import NodeClock
from .disk import SimDisk, Stopped
from .scheduler import Scheduler, Step

TIMER_LATE_S = 0.001
"""The maximum delay with which a timer fires, in seconds."""
HUNG_POLL_S = 0.5
QUICK_SHARE = 0.5
"""The chance that `may_wait` returns True, and that `run_quickly` finishes a job at once."""


class Host(Protocol):
    """The node on which a process runs."""

    life: int

    def enter(self, step: Step, life: int) -> None:
        """Run `step` in the node's process number `life`; drop it if ended, defer it if paused."""

    def on_crash_in_write(self) -> None:
        """End the process, because the disk injected a crash in the middle of a job."""

    def on_job_failed(self, error: BaseException) -> None:
        """Check an error that a job raised, after the loop was notified of it."""


class SimRuntime:
    """The `Runtime` of one simulated process: its timers and worker threads, in virtual time.

    Each worker thread runs its jobs in order, with a random latency.
    """

    def __init__(
        self,
        host: Host,
        scheduler: Scheduler,
        clock: NodeClock,
        disk: SimDisk,
        rng: Random,
        *,
        fsync_s: float,
        wall_ms: Callable[[], int],
    ) -> None:
        self.disk_slow_s = 0.0
        """The seconds added to every job while the disk is slow."""
        self.soon: deque[Step] = deque()
        """Callbacks from `call_soon`, which run before any other simulated event."""
        self._host = host
        self._life = host.life
        self._scheduler = scheduler
        self._clock = clock
        self._disk = disk
        self._rng = rng
        self._fsync_s = fsync_s
        self._wall_ms = wall_ms
        self._began_at: dict[WorkerThread, float] = {}
        """The virtual time at which each thread's current job began."""
        self._threads: dict[WorkerThread, deque[Step]] = {
            thread: deque() for thread in WorkerThread
        }

    def wall_ms(self) -> int:
        return self._wall_ms()

    def call_soon(self, callback: Step) -> None:
        self.soon.append(callback)

    def call_at(self, when: float, callback: Step) -> None:
        late_s = self._rng.random() * TIMER_LATE_S
        step = partial(self._host.enter, callback, self._life)
        self._scheduler.at(self._clock.virtual(when) + late_s, step)

    def run[T](
        self, thread: WorkerThread, job: Callable[[], T], done: Callable[[Future[T]], None]
    ) -> None:
        waiting = self._threads[thread]
        waiting.append(partial(self._execute, thread, job, done))
        if len(waiting) == 1:
            self._schedule_next_job(thread)

    def may_wait(self, seconds: float) -> bool:
        """Return a random answer: `seconds` is real time, and would break determinism."""
        return self._rng.random() < QUICK_SHARE

    def run_quickly[T](
        self, thread: WorkerThread, job: Callable[[], T], done: Callable[[Future[T]], None]
    ) -> Future[T] | None:
        """Run the job now, or later as `run` does; always later if a process crash is scheduled."""
        is_slow = self.disk_slow_s or self._disk.delays_s or self._stall_s()
        is_quick = not is_slow and self._disk.stop_after is None
        if self._threads[thread] or not is_quick or self._rng.random() >= QUICK_SHARE:
            self.run(thread, job, done)
            return None
        return self._run_job(job)

    def token(self) -> str:
        return f"{self._rng.getrandbits(128):032x}"

    def _schedule_next_job(self, thread: WorkerThread) -> None:
        step = partial(self._host.enter, self._threads[thread][0], self._life)
        self._began_at[thread] = self._scheduler.now
        self._after_disk(thread.value, step)

    def _after_disk(self, part: str, step: Step) -> None:
        """Schedule `step` after half a job and the delay of `part`, once that no longer hangs."""
        delay_s = self._disk.delays_s.get(part, 0.0)
        if delay_s == math.inf:
            self._scheduler.after(HUNG_POLL_S, partial(self._after_disk, part, step))
        else:
            self._scheduler.after(self._latency() + delay_s + self._stall_s(), step)

    def _stall_s(self) -> float:
        return max(0.0, self._disk.stalled_until - self._scheduler.now)

    def _latency(self) -> float:
        """Return a random half of a job's duration; the job takes effect between two halves."""
        varying_s = -math.log(1.0 - self._rng.random()) * self._fsync_s / 2
        return 0.0001 + varying_s + self.disk_slow_s / 2

    def _execute(
        self, thread: WorkerThread, job: Callable[[], Any], done: Callable[[Future[Any]], None]
    ) -> None:
        reads = self._disk.reads
        future = self._run_job(job)
        if isinstance(future.exception(), Stopped):
            self._host.on_crash_in_write()
            return
        finish = partial(self._finish, thread, job, future, done)
        deliver = partial(self._host.enter, finish, self._life)
        # The WAL's thread reads one header per file: every second here, every 64 MiB in production.
        has_read = self._disk.reads > reads and thread is not WorkerThread.WAL
        self._after_disk("reads" if has_read else "", deliver)

    def _run_job(self, job: Callable[[], Any]) -> Future[Any]:
        self._disk.is_usable = True
        try:
            return FinishedFuture.of(job)
        finally:
            self._disk.is_usable = False

    def _finish(
        self,
        thread: WorkerThread,
        job: Callable[[], Any],
        future: Future[Any],
        done: Callable[[Future[Any]], None],
    ) -> None:
        # A flush times itself, but no virtual time passes while a job executes.
        if isinstance(flush := getattr(job, "__self__", None), Flush):
            flush.write_s = self._scheduler.now - self._began_at[thread]
        waiting = self._threads[thread]
        waiting.popleft()
        if waiting:
            self._schedule_next_job(thread)
        done(future)
        error = future.exception()
        if error is not None:
            self._host.on_job_failed(error)
