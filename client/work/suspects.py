"""Handling of suspect jobs: jobs whose previous worker became unresponsive, and which may therefore
crash this worker too.

One lost lease is weak evidence, since a deployment or a lost response causes one too. So in a
process with several workers, a job's first rerun is never its last attempt. Where it would be, the
job is *excused*: it runs like any prefetched job, beside others and without counting as begun.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Set
from contextlib import contextmanager
from time import monotonic

from ..record import Record
from ..uptime import uptime_s
from .exchange import Report
from .job import Job
from .turns import Turns

TOGETHER = 100
"""Maximum number of suspect jobs reported as begun in one request, if no dead-letter stream is
configured.
"""
ENTERING_S = 0.5
"""Time for which a job that was handed to a loop counts as running before the loop enters it."""


class SuspectQueue:
    """A queue for fetched jobs that include suspects (jobs whose previous worker became
    unresponsive). It releases jobs as the application's loops ask for them, and reports each
    suspect to the cluster as begun before releasing it.

    Other jobs pass through it too while they have to take turns with another worker's last attempt.
    """

    def __init__(
        self,
        attempts: int | None,
        wanted: Callable[[], int],
        held: Callable[[], Set[Job]],
        ended: deque[tuple[Job, Report]],
        report_begun: Callable[[list[Job]], Awaitable[list[Job]]],
        claim_first_rerun: Callable[[Record], Awaitable[bool]],
        hand_out: Callable[[list[Job]], None],
        turns: Turns,
    ) -> None:
        """`attempts` is the number after which a record becomes a dead letter. `wanted` counts the
        waiting loops. `held` returns the worker's jobs, and `ended` has its unsent reports.
        `report_begun` reports jobs as begun, and returns those that the worker still holds.
        `claim_first_rerun` records a rerun, and returns whether it is the job's first.
        """
        self.waiting: deque[Job] = deque()
        self.is_active = False
        """True until every queued job is released and any job on its final attempt has ended.

        Meanwhile the worker fetches no new jobs.
        """
        self._attempts = attempts
        self._wanted = wanted
        self._held = held
        self._ended = ended
        self._report_started = report_begun
        self._claim_first_rerun = claim_first_rerun
        self._hand_out = hand_out
        self._turns = turns
        self._has_asked = False
        """True while the first of `waiting` waits for the cluster's response or for its turn."""
        self._moved = asyncio.Event()

    def add(self, jobs: list[Job]) -> None:
        self.waiting.extend(jobs)
        self.is_active = True
        self.wake()

    def give_up(self) -> list[Job]:
        """Dequeue the waiting jobs, except one that is about to begin: its wait is bounded."""
        count = len(self.waiting) - self._has_asked
        return [self.waiting.pop() for _ in range(count)][::-1]

    def wake(self) -> None:
        """Wake `run` after a change: a loop waits, a job has ended, or time has passed."""
        self._moved.set()

    async def run(self, then: Callable[[], None]) -> None:
        """Release queued jobs until cancelled; call `then` each time the queue has been drained."""
        while True:
            await self._wait_until(lambda: self.is_active)
            while self.waiting:
                await self._wait_until(lambda: not self.waiting or self._may_begin(self.waiting[0]))
                if not self.waiting:
                    break
                if self._needs_claim(self.waiting[0]):
                    await self._claim(self.waiting[0])
                elif jobs := await self._take_turn():
                    await self._start_jobs(jobs)
            self.is_active = False
            then()

    def shares_process(self) -> bool:
        """Return whether another worker's crash may make a job of this one a dead letter."""
        return self._attempts is not None and self._turns.has_other_workers()

    def _needs_claim(self, job: Job) -> bool:
        return job.is_suspect and job._is_first_rerun is None and self.shares_process()

    async def _claim(self, job: Job) -> None:
        with self._keeping_first():
            job._is_first_rerun = await self._claim_first_rerun(job.record)
        job.taken_at = monotonic()  # given back as idle, it would have used up its first rerun

    @contextmanager
    def _keeping_first(self) -> Iterator[None]:
        """Keep the first of `waiting` from being given up, for the duration of the block."""
        self._has_asked = True
        try:
            yield
        finally:
            self._has_asked = False

    async def _take_turn(self) -> list[Job]:
        """Wait for the other workers of the process; then dequeue the jobs that a loop wants."""
        first = self.waiting[0]
        turn = self._turns.ask(first if self._is_last_try(first) else None)
        with self._keeping_first():
            await self._turns.wait_for(turn)
        jobs = self._next_jobs() if self._wanted() else []
        self._turns.begin(turn, jobs)
        return jobs

    def _may_begin(self, job: Job) -> bool:
        if self._wanted() == 0:
            return False
        if self._needs_claim(job) or not self._is_last_try(job):
            return True
        return not any(map(_is_running, self._held() - self._unreported_jobs()))

    def _unreported_jobs(self) -> set[Job]:
        """Return the jobs that have ended, and will be reported with the next request."""
        return {job for job, _ in [*self._ended]}

    def _is_last_try(self, job: Job) -> bool:
        """Return whether the next crash may make `job` a dead letter. It then runs alone in this
        process, so that no other job can cause the crash or be blamed for it.
        """
        return self._counts_as_begun(job) and self._is_near_limit(job)

    def _counts_as_begun(self, job: Job) -> bool:
        """Return whether `job` is reported before it runs, so that a crash costs it an attempt."""
        is_excused = job._is_first_rerun and self._is_near_limit(job)
        return job.is_suspect and not is_excused

    def _is_near_limit(self, job: Job) -> bool:
        """Return whether a crash, counted with the one before it, may use up the job's attempts."""
        return self._attempts is not None and job.attempt + 1 >= self._attempts

    def _next_jobs(self) -> list[Job]:
        """Dequeue the next jobs to release, which are reported as begun together or not at all."""
        # A crash counts as an attempt for each of them: jobs beyond what the waiting loops can take
        # would be blamed without having run.
        is_together = self._attempts is None and not self._turns.is_contended()
        count = TOGETHER if is_together else self._wanted()
        jobs = [self.waiting.popleft()]
        while self.waiting and len(jobs) < count:
            if self._is_released_singly(jobs[0]) or self._is_released_singly(self.waiting[0]):
                break
            jobs.append(self.waiting.popleft())
        return jobs

    def _is_released_singly(self, job: Job) -> bool:
        if job._is_last_attempt:
            return True  # beside a suspect, it would count as begun without running alone
        return job.is_suspect and (self._is_near_limit(job) or self.shares_process())

    async def _start_jobs(self, jobs: list[Job]) -> None:
        if any(map(self._counts_as_begun, jobs)):
            jobs = await self._report_started(jobs)
        if not jobs:
            self._turns.leave_all()  # other workers have got them
        self._hand_out(jobs)
        if jobs and self._is_last_try(jobs[0]):
            await self._wait_until(
                lambda: self._is_reported(jobs[0]) or uptime_s() >= jobs[0].ends_at
            )

    def _is_reported(self, job: Job) -> bool:
        """Return whether `job`'s outcome has been reported, or will be sent with the request that
        reports the next suspect job as begun.
        """
        if job.is_noted:
            return True
        if not self.waiting or self._needs_claim(self.waiting[0]):
            return False
        return self._counts_as_begun(self.waiting[0]) and job in self._unreported_jobs()

    async def _wait_until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            self._moved.clear()
            await self._moved.wait()


def _is_running(job: Job) -> bool:
    if job.is_begun:
        return True
    return job.admitted_at is not None and monotonic() < job.admitted_at + ENTERING_S
