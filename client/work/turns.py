"""Turns among the workers of one process, so that a job's last attempt runs alone in it.

While no last attempt waits or runs, workers begin jobs without a turn. Otherwise they queue: a last
attempt waits for earlier turns and for running jobs, and other jobs wait for earlier last attempts.
Jobs have no time limit and may await each other, so every wait is bounded.

A worker keeps its turn for as long as it has waited for it, provided that it goes on beginning
jobs. So a queue of fast jobs gets a share of the time, instead of one job for each slow one.

Workers may belong to any thread and event loop. There is no lock, which a fork or a signal handler
could leave held: each side first records what it begins, and then looks at what the others have.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from time import monotonic

import msgspec

from ..host.uptime import uptime_s
from .job import Job

ALONE_S = 30.0
"""Time from a job's start after which it keeps no job of another worker waiting."""
WAIT_S = 2 * ALONE_S
"""Longest wait for a turn, however many are ahead of it."""
GAP_S = 0.25
"""Time without a running job after which a worker loses its turn; it covers a fetch."""
POLL_S = 0.005
"""Interval at which a worker checks whether its turn has come."""


class Turn(msgspec.Struct, eq=False):
    """A worker's place in the queue."""

    last_attempt: Job | None
    """The job that is to run alone; None for jobs that may run beside others."""
    asked_at: float
    is_waiting: bool = True
    kept_until: float | None = None
    """Time until which its worker may begin further jobs; None until the turn has first come."""
    busy_at: float = 0.0
    """Time at which its worker was last seen with a running job."""

    def is_kept(self, now: float) -> bool:
        return now < min(self.kept_until or 0.0, self.busy_at + GAP_S)

    def is_over(self, now: float) -> bool:
        """Return whether others need not wait for it any more, even if its event loop is stuck."""
        job = self.last_attempt
        if self.is_waiting or (job is not None and job.admitted_at is None):
            return now >= self.asked_at + WAIT_S
        if job is not None and _is_running(job, now) and not job.is_noted:
            return uptime_s() >= job.ends_at
        return not self.is_kept(now)


def _is_running(job: Job, now: float) -> bool:
    """Return whether a job has begun, and is recent enough to keep others waiting."""
    return (began := job.admitted_at) is not None and now < began + ALONE_S


_workers: dict[weakref.ref[Turns], None] = {}
_queue: dict[Turn, weakref.ref[Turns]] = {}
"""The turns with their workers, oldest first."""


class Turns:
    """One worker's view of the queue."""

    def __init__(self, unreported: Callable[[], Iterable[Job]]) -> None:
        """`unreported` returns the worker's jobs whose outcomes are not sent; on any thread."""
        self._unreported = unreported
        self._pid = os.getpid()
        """Workers of a fork's parent, or of another simulated process, are in the same tables."""
        self._self = weakref.ref(self)
        self._own: Turn | None = None
        """This worker's newest turn."""

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Let other workers wait for this one's jobs, for the duration of the block."""
        _workers[self._self] = None
        try:
            yield
        finally:
            del _workers[self._self]
            self.leave_all()

    def admit(self, job: Job) -> bool:
        """Record that `job` begins; return False instead if it needs a turn. Any thread."""
        if job.admitted_at is None:
            job.admitted_at = monotonic()
            if _queue:
                self._end_last_attempt()
                if self.must_wait():
                    job.admitted_at = None
                    return False
        return True

    def _end_last_attempt(self) -> None:
        """Let other workers run beside this one's kept turn, once its last attempt is reported."""
        turn = self._own
        if turn is not None and (job := turn.last_attempt) is not None and job.is_noted:
            turn.last_attempt = None

    def has_other_workers(self) -> bool:
        return any(map(self._other_worker, [*_workers]))

    def is_contended(self) -> bool:
        """Return whether a last attempt of another worker waits or runs."""
        return any(turn.last_attempt is not None for turn in self._turns_of_others())

    def must_wait(self) -> bool:
        """Like `is_contended`, but without the last attempts behind a turn that is kept."""
        ahead = self._turns_of_others(before=self._kept_turn())
        return any(turn.last_attempt is not None for turn in ahead)

    def _kept_turn(self) -> Turn | None:
        turn = self._own
        return turn if turn is not None and turn in _queue and turn.is_kept(monotonic()) else None

    def ask(self, last_attempt: Job | None) -> Turn:
        """Join the queue, or use the turn that this worker has kept."""
        turn = self._kept_turn()
        # Turns behind an ordinary one may have come already, so it cannot become a last attempt.
        if turn is None or (last_attempt is not None and turn.last_attempt is None):
            turn = self._own = Turn(last_attempt, monotonic())
        elif last_attempt is None:
            # A crash would still be blamed on a last attempt whose outcome is not reported.
            self._end_last_attempt()
            last_attempt = turn.last_attempt
        turn.is_waiting, turn.last_attempt, turn.asked_at = True, last_attempt, monotonic()
        _queue[turn] = self._self
        return turn

    def begin(self, turn: Turn, jobs: list[Job]) -> None:
        """Record that `jobs` begin in a turn that has come; without any, give the turn up."""
        for job in jobs:
            job.admitted_at = monotonic()
        turn.is_waiting = False
        if not jobs:
            self.leave(turn)

    def leave(self, turn: Turn) -> None:
        _queue.pop(turn, None)

    def leave_all(self) -> None:
        for turn, worker in _queue.copy().items():
            if worker is self._self:
                self.leave(turn)

    async def wait_for(self, turn: Turn) -> None:
        while not self._has_come(turn):
            await asyncio.sleep(POLL_S)
        now = turn.busy_at = monotonic()
        if turn.kept_until is None:
            waited_s = now - turn.asked_at
            if waited_s < POLL_S:  # it came at once
                waited_s = 0.0
            # Each wait is the sum of the others' turns, which together must stay below `WAIT_S`.
            turn.kept_until = now + min(waited_s, ALONE_S / (len(_workers) or 1))
        _queue.setdefault(turn, self._self)  # another thread may have taken it for over

    def _has_come(self, turn: Turn) -> bool:
        now = monotonic()
        if now >= turn.asked_at + WAIT_S:
            return True
        ahead = self._turns_of_others(before=turn)
        if turn.last_attempt is None:
            return all(each.last_attempt is None for each in ahead)
        others = filter(None, map(self._other_worker, [*_workers]))
        return not ahead and not any(worker._is_busy(now) for worker in others)

    def _is_busy(self, now: float) -> bool:
        return any(_is_running(job, now) for job in self._unreported())

    def _turns_of_others(self, before: Turn | None = None) -> list[Turn]:
        """Return the turns of this process's other workers, and drop those that are over."""
        now, found = monotonic(), []
        for turn, reference in _queue.copy().items():
            if turn is before:
                break
            worker = self if reference is self._self else self._other_worker(reference)
            if worker is None:
                continue
            if turn.is_kept(now) and worker._is_busy(now):
                turn.busy_at = now
            if turn.is_over(now):
                self.leave(turn)
            elif worker is not self:
                found.append(turn)
        return found

    def _other_worker(self, reference: weakref.ref[Turns]) -> Turns | None:
        worker = reference()
        return None if worker is None or worker is self or worker._pid != self._pid else worker
