"""Handling of suspect jobs: jobs whose previous worker became unresponsive, and which may therefore
crash this worker too.

One lost lease is weak evidence, since a deployment or a lost response causes one too. So in a
process with several workers, a job's first rerun is never its last attempt. Where it would be, the
job is *excused*: it runs like any prefetched job, beside others and without counting as begun.

A last attempt runs alone, so it waits for the worker's running jobs, and the worker begins no
others. Two rules end that wait early. A busy worker *offers* the job to the others once, in case
one of them is idle, and keeps it if it comes back. A worker with an *outlier*, a running job that
may never end, offers it every time, and runs other jobs between these offers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Set
from contextlib import contextmanager
from math import inf
from time import monotonic

from ..host.uptime import uptime_s
from ..record import Record
from .exchange import Report
from .job import Job
from .turns import Turns

TOGETHER = 100
"""Maximum number of suspect jobs reported as begun in one request, if no dead-letter stream is
configured.
"""
ENTERING_S = 0.5
"""Time for which a job that was handed to a loop counts as running before the loop enters it."""
OFFER_S = 1.0
"""Time for which a worker fetches no jobs after it has given a last attempt back. It is also the
wait before the first offer, and the time that an outlier's worker runs other jobs between offers.
"""
OFFERED_MAX = 2_000
"""Number of offered jobs that a worker remembers; it holds fewer than that at a time."""


class SuspectQueue:
    """A queue for fetched jobs that include suspects (jobs whose previous worker became
    unresponsive). It releases jobs as the application's loops ask for them, and reports each
    suspect to the cluster as begun before releasing it.

    Other jobs pass through it too while they have to take turns with another worker's last attempt.
    """

    def __init__(
        self,
        attempts: int | None,
        ttl_s: float,
        wanted: Callable[[], int],
        held: Callable[[], Set[Job]],
        ended: deque[tuple[Job, Report]],
        report_begun: Callable[[list[Job]], Awaitable[list[Job]]],
        claim_first_rerun: Callable[[Record], Awaitable[bool]],
        hand_out: Callable[[list[Job]], None],
        give_back: Callable[[list[Job]], None],
        turns: Turns,
    ) -> None:
        """`attempts` is the number after which a record becomes a dead letter. `wanted` counts the
        waiting loops. `held` returns the worker's jobs, and `ended` has its unsent reports.
        `report_begun` reports jobs as begun, and returns those that the worker still holds.
        `claim_first_rerun` records a rerun, and returns whether it is the job's first.
        """
        self.waiting: deque[Job] = deque()
        self.set_aside: deque[Job] = deque()
        """Last attempts that cannot run here, held so that a poll gets the jobs behind them."""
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
        self._give_back = give_back
        self._turns = turns
        self._outlier_s = ttl_s
        """Age from which a running job is an outlier."""
        self._offered: deque[tuple[str, int | None]] = deque(maxlen=OFFERED_MAX)
        """Stream and offset of the last attempts that this worker has offered to the others."""
        self._next_offer_at = 0.0
        self._has_asked = False
        """True while the first of `waiting` waits for the cluster's response or for its turn."""
        self._runs_last_try = False
        self._moved = asyncio.Event()

    def add(self, jobs: list[Job]) -> None:
        self.waiting.extend(jobs)
        self.is_active = True
        self.wake()

    def clear(self) -> None:
        self.waiting.clear()
        self.set_aside.clear()

    def give_up(self) -> list[Job]:
        """Dequeue the waiting jobs, except a first one that a loop wants: its wait is bounded."""
        count = len(self.waiting) - (self._has_asked or self._keeps_last_try())
        return [self.waiting.pop() for _ in range(count)][::-1]

    def _keeps_last_try(self) -> bool:
        if self._runs_last_try:
            return False  # that one may never end, and `run` offers nothing meanwhile
        return self._is_last_try_wanted() and uptime_s() < self.waiting[0].ends_at

    def expect_jobs_of(self, seconds: float) -> None:
        """Note that a job may run for this long, and still end. Any thread."""
        if 2 * seconds > self._outlier_s:
            self._outlier_s = 2 * seconds

    def wake(self) -> None:
        """Wake `run` after a change: a loop waits, a job has ended, or time has passed."""
        self._moved.set()

    async def run(self, then: Callable[[], None]) -> None:
        """Release queued jobs until cancelled; call `then` each time the queue has been drained."""
        while True:
            await self._wait_until(lambda: self.is_active)
            while self.waiting:
                await self._wait_until(self._has_next_step)
                if not self.waiting:
                    break
                if self._has_blocked_last_try():
                    await self._pass_on()
                elif self._needs_claim(self.waiting[0]):
                    await self._claim(self.waiting[0])
                elif jobs := await self._take_turn():
                    await self._start_jobs(jobs)
            self.is_active = False
            then()

    def _has_next_step(self) -> bool:
        if not self.waiting:
            return True
        if not self._has_blocked_last_try():
            return self._wanted() > 0
        first = self.waiting[0]
        is_offer_due = (
            monotonic() >= first.taken_at + OFFER_S and _place(first) not in self._offered
        )
        return is_offer_due or self._has_outlier()

    async def _pass_on(self) -> None:
        """Let other workers have the last attempt that is first in the queue."""
        if monotonic() < self._next_offer_at and self._has_outlier():
            self.set_aside.append(self.waiting.popleft())
            return
        jobs = [*self.waiting]
        self.waiting.clear()
        self._offered.extend(map(_place, filter(self._is_last_try, jobs)))
        self._give_back(jobs)
        await asyncio.sleep(OFFER_S)  # or this worker's next poll would get them again
        self._next_offer_at = monotonic() + OFFER_S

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

    def _has_blocked_last_try(self) -> bool:
        """Return whether a loop wants the first job, but that has to wait for running ones."""
        return self._is_last_try_wanted() and bool(self._running_jobs())

    def _is_last_try_wanted(self) -> bool:
        """Return whether a loop wants the first job, and that has to run alone."""
        if not (self.waiting and self._wanted()):
            return False
        return self._is_last_try(self.waiting[0]) and not self._needs_claim(self.waiting[0])

    def _has_outlier(self) -> bool:
        began_by = monotonic() - self._outlier_s
        return any((job.admitted_at or inf) < began_by for job in self._running_jobs())

    def _running_jobs(self) -> list[Job]:
        return [*filter(_is_running, self._held() - self._unreported_jobs())]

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
            self._runs_last_try = True
            await self._wait_until(
                lambda: self._is_reported(jobs[0]) or uptime_s() >= jobs[0].ends_at
            )
            self._runs_last_try = False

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


def _place(job: Job) -> tuple[str, int | None]:
    return job._partition, job.record.offset


def _is_running(job: Job) -> bool:
    if job.is_begun:
        return True
    return job.admitted_at is not None and monotonic() < job.admitted_at + ENTERING_S
