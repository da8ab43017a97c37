"""Records with which a worker fell silent before: one of them may crash this one, too."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Set

from ..uptime import uptime_s
from .exchange import Said
from .job import Job

TOGETHER = 100
"""Suspects that one request calls begun, where no number of attempts makes a dead letter."""


class Suspects:
    """Keeps what came with suspects until loops want it, and has the cluster know of each suspect
    that is begun, before it is.
    """

    def __init__(
        self,
        attempts: int | None,
        wanted: Callable[[], int],
        held: Callable[[], Set[Job]],
        ended: deque[tuple[Job, Said]],
        say_begun: Callable[[list[Job]], Awaitable[list[Job]]],
        hand_out: Callable[[list[Job]], None],
    ) -> None:
        """`attempts`: after so many a record becomes a dead letter. `wanted`: how many loops wait.
        `held`: what the process has; `ended`: what it has to say of these. `say_begun` returns what
        is still its own.
        """
        self.waiting: deque[Job] = deque()
        self.are_there = False
        """Until all are begun, and a last try is over. Nothing else is begun meanwhile."""
        self._attempts = attempts
        self._wanted = wanted
        self._held = held
        self._ended = ended
        self._say_begun = say_begun
        self._hand_out = hand_out
        self._moved = asyncio.Event()

    def add(self, jobs: list[Job]) -> None:
        self.waiting.extend(jobs)
        self.are_there = True
        self.look()

    def look(self) -> None:
        """Something changed: a loop waits, a job ended, time passed."""
        self._moved.set()

    async def run(self, then: Callable[[], None]) -> None:
        """Hand them out, for ever; `then` is called each time that there are none any more."""
        while True:
            await self._until(lambda: self.are_there)
            while self.waiting:
                await self._until(lambda: not self.waiting or self._may_begin(self.waiting[0]))
                if self.waiting:
                    await self._begin(self._next())
            self.are_there = False
            then()

    def _may_begin(self, job: Job) -> bool:
        if self._wanted() == 0:
            return False
        return not self._is_last_try(job) or not any(
            each.is_begun for each in self._held() - self._unsaid()
        )

    def _unsaid(self) -> set[Job]:
        """Return those that have ended, of which the cluster hears with the next words."""
        return {job for job, _ in [*self._ended]}

    def _is_last_try(self, job: Job) -> bool:
        """May the next crash make it a dead letter? Then it is alone in this process: no other job
        can be to blame, nor suffer.
        """
        return job.is_suspect and self._attempts is not None and job.attempt + 1 >= self._attempts

    def _next(self) -> list[Job]:
        """Return a last try, or some that are none."""
        # A crash counts as an attempt at all of them: more than loops wait for would be to blame
        # without having run.
        count = TOGETHER if self._attempts is None else self._wanted()
        jobs = [self.waiting.popleft()]
        while self.waiting and len(jobs) < count:
            if self._is_last_try(jobs[0]) or self._is_last_try(self.waiting[0]):
                break
            jobs.append(self.waiting.popleft())
        return jobs

    async def _begin(self, jobs: list[Job]) -> None:
        if any(job.is_suspect for job in jobs):
            jobs = await self._say_begun(jobs)
        self._hand_out(jobs)
        if jobs and self._is_last_try(jobs[0]):
            await self._until(lambda: self._is_over(jobs[0]) or uptime_s() >= jobs[0].ends_at)

    def _is_over(self, job: Job) -> bool:
        """Does the cluster know how it ended, or hear so together with what is begun next?"""
        is_next_said = bool(self.waiting) and self.waiting[0].is_suspect
        return job.is_noted or (is_next_said and job in self._unsaid())

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            self._moved.clear()
            await self._moved.wait()
