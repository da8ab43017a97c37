"""A job queue, with its heaps and caches, agrees with a plain table that is scanned each time."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from random import Random

import pytest

from cute_logger.replication.model.types import LeasedJobs, ReturnedJobs
from cute_logger.replication.state.commands import OfferJobs, WorkJobs
from cute_logger.replication.state.jobs import queue as job_queue
from cute_logger.replication.state.jobs.queue import JobQueue
from support.seeds import seeds

pytestmark = pytest.mark.slow

STEPS = 400


@dataclass
class Job:
    key: int
    free_at: int
    lease: int = 0
    member: str = ""
    attempts: int = 0


class Pair:
    """A queue and its model. Each action changes both, and compares their results."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.queue = JobQueue(0)
        self.jobs: dict[int, Job] = {}
        self.now = 1
        self.read_to = 0
        self.start = 0
        self.leases = [LeasedJobs(0, [])]
        self.wakes_at: int | None = None

    def heads(self) -> dict[int, Job]:
        """Return the jobs that no earlier one with their key blocks."""
        first = {job.key: at for at, job in reversed(self.jobs.items())}
        return {at: job for at, job in self.jobs.items() if not job.key or first[job.key] == at}

    def available(self) -> list[int]:
        return [at for at, job in self.heads().items() if job.free_at <= self.now]

    def offer(self) -> None:
        """Offer some records, among which compaction has left gaps."""
        random, end = self.random, self.read_to + self.random.randrange(1, 12)
        rows = [
            (at, random.choice([0, 0, 1, 2]), random.choice([0, 0, 3, random.randrange(400)]))
            for at in range(self.read_to, end)
            if random.random() < 0.8
        ]
        self.queue.offer(OfferJobs("g", "s", 1, self.read_to, end, rows, 0), 99, self.now)
        self.jobs |= {at: Job(key, self.now + delay) for at, key, delay in rows}
        self.read_to = end

    def take(self) -> None:
        count, member = self.random.randrange(1, 5), self.random.choice("mn")
        lease, until = len(self.leases), self.now + self.random.randrange(1, 30)
        command = WorkJobs("g", "s", member, [], [], [], take=count, ttl_ms=1, timestamp=0)
        expected = self.available()[:count]
        assert [*self.queue.take(command, lease, self.now, until, has_suspects=True)] == expected
        for at in expected:
            old = self.jobs[at]
            self.jobs[at] = Job(old.key, until, lease, member, old.attempts + 1)
        self.leases.append(LeasedJobs(lease, expected))

    def report(self) -> tuple[LeasedJobs, list[int], list[int]]:
        """Return a worker's report, which may be wrong, and the offsets that it holds and lost."""
        leased = self.random.choice([self.leases[0], *self.leases[-4:]])
        offsets = sorted({*leased.offsets[:2], self.random.randrange(self.start, self.read_to + 2)})
        lease = leased.lease
        held = [at for at in offsets if lease and at in self.jobs and self.jobs[at].lease == lease]
        lost = [at for at in offsets if at not in held and (at in self.jobs or at >= self.read_to)]
        return LeasedJobs(lease, offsets), held, lost

    def finish(self) -> None:
        report, held, lost = self.report()
        assert self.queue.finish(report) == lost
        for at in held:
            del self.jobs[at]

    def renew(self) -> None:
        (report, held, lost), until = self.report(), self.now + self.random.randrange(1, 30)
        assert self.queue.extend_lease(report, until) == lost
        for at in held:
            self.jobs[at].free_at = until

    def give_back(self) -> None:
        (report, held, _), free_at = self.report(), self.now + self.random.choice([0, 5])
        self.queue.give_back(ReturnedJobs(report.lease, report.offsets, 0, True), free_at)
        for at in held:
            self.jobs[at].free_at, self.jobs[at].lease = free_at, 0

    def trim(self) -> None:
        before = self.start + self.random.randrange(6)
        self.check_first_waiting(before)
        for start in (self.start, self.start + 1):
            left = [at for at in range(start, before) if at in self.jobs or at >= self.read_to]
            expected = (left[0], left[-1] + 1, len(left)) if left else None
            assert self.queue.unfinished(start, before) == expected
        self.start, self.read_to = before, max(before, self.read_to)
        self.jobs = {at: job for at, job in self.jobs.items() if at >= before}

    def restore(self) -> None:
        """Load the queue from a checkpoint, and correct some delays as a recovery does."""
        rows = self.queue.open.items()
        self.queue, self.wakes_at = JobQueue(self.read_to), None
        self.queue.load(rows)
        delayed = [at for at, job in self.jobs.items() if not job.lease and job.free_at > self.now]
        if times := {at: self.now + self.random.randrange(20) for at in delayed[::4]}:
            self.queue.reschedule(times)
        for at, free_at in times.items():
            self.jobs[at].free_at = free_at

    def check_first_waiting(self, start: int) -> None:
        retained = {at: job for at, job in self.jobs.items() if at >= start}
        first = {job.key: at for at, job in reversed(retained.items())}
        waiting = [
            at
            for at, job in retained.items()
            if (not job.key or first[job.key] == at) and (job.attempts or job.free_at <= self.now)
        ]
        assert self.queue.first_waiting(self.now, start) == min(waiting, default=self.read_to)

    def check_wake_up(self) -> None:
        """Waiting workers must be woken if a job is free, or will be sooner than they expect."""
        later = (job.free_at for job in self.heads().values() if job.free_at > self.now)
        wakes_at = min(later, default=None)
        assert self.queue.free_at() == wakes_at
        is_sooner = wakes_at is not None and (self.wakes_at is None or wakes_at < self.wakes_at)
        has_changes = self.queue.has_changes()
        assert has_changes or not (self.available() or is_sooner)
        self.wakes_at = wakes_at

    def check(self) -> None:
        queue, now = self.queue, self.now
        assert (queue.read_to, [*queue.open]) == (self.read_to, [*self.jobs])
        holders = {job.member for job in self.jobs.values() if job.lease and job.free_at > now}
        assert (queue.any_leased(now) is not None) == bool(holders)
        assert {*queue.busy_workers(now)} == holders
        for member in "mn":
            found = {(each.lease, at) for each in queue.leases_of(member) for at in each.offsets}
            own = {(job.lease, at) for at, job in self.jobs.items() if job.member == member}
            assert found == {(lease, at) for lease, at in own if lease}
        for moment in (now, now + 10):
            states = Counter(job.state for job in queue.describe(moment, 0, len(self.jobs)))
            assert states == Counter(asdict(queue.counts(moment)))


@pytest.mark.parametrize("stale_max", [-1_000, 1_000], ids=["rebuilt", "never rebuilt"])
@pytest.mark.parametrize("seed", seeds(6))
def test_queue_agrees_with_its_model(monkeypatch, stale_max: int, seed: int) -> None:
    monkeypatch.setattr(job_queue, "STALE_MAX", stale_max)
    pair = Pair(random := Random(seed))
    actions = [pair.offer, pair.take, pair.finish, pair.renew, pair.give_back, pair.trim]
    for action in random.choices([*actions, pair.restore], [2, 5, 5, 3, 2, 2, 1], k=STEPS):
        pair.now += random.randrange(4)
        pair.queue.refresh(pair.now, pair.start)
        action()
        pair.queue.refresh(pair.now, pair.start)
        pair.check_wake_up()
        pair.check()
