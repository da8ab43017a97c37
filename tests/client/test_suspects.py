"""Jobs that crash their workers become dead letters, and other jobs do not."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Iterable
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cute_logger.client import Job, Record
from cute_logger.client.work import turns
from cute_logger.client.work import worker as worker_module
from cute_logger.client.work.exchange import Exchange, Report, WorkResponse
from cute_logger.client.work.worker import Worker
from cute_logger.replication.model.types import LeasedJobs, ReturnedJobs, TakenJobs
from cute_logger.replication.state.commands import OfferJobs, WorkJobs
from support.extent import extent
from support.group_feed import GroupFeed

pytestmark = pytest.mark.slow

JOBS = 25
TTL_MS = 30_000


class Cluster:
    """A fake cluster: a state machine that gets the job commands that a leader would propose."""

    def __init__(self, rng: Random, attempts: int) -> None:
        self.rng = rng
        self.attempts = attempts
        self.dead: set[int] = set()
        self.reruns = Counter[int]()
        self.feed = GroupFeed()
        self.feed.append(*[b"x"] * JOBS)
        number = self.feed.machine.streams["s"].id
        rows = [(offset, 0, 0) for offset in range(JOBS)]
        self.feed(OfferJobs("g", "s", number, 0, JOBS, rows, self.feed.now))

    def is_over(self) -> bool:
        return self.feed.committed() == JOBS

    def work(self, said: Iterable[Report], take: int, *, is_ahead: bool) -> TakenJobs:
        parts: dict[str, list[Any]] = {"done": [], "kept": [], "returned": [], "begun": []}
        for each in said:
            if each.kind == "returned":
                parts["returned"].append(ReturnedJobs(each.lease, [each.offset], 0, False))
            else:
                parts[each.kind].append(LeasedJobs(each.lease, [each.offset]))
        command = WorkJobs(
            "g",
            "s",
            "m",
            **parts,
            take=take,
            ttl_ms=TTL_MS,
            timestamp=self.feed.now,
            is_ahead=is_ahead,
        )
        taken = cast("TakenJobs", self.feed(command))
        if over := [offset for offset, attempt in taken.jobs if attempt > self.attempts]:
            self.dead.update(over)
            self.work(
                [Report(offset, taken.lease or 0, "done") for offset in over], 0, is_ahead=True
            )
        return taken


class Process:
    """A worker with several job loops, which runs until it crashes and loses its unsent reports."""

    def __init__(self, cluster: Cluster, loops: int, guilty: set[int]) -> None:
        self.cluster = cluster
        self.guilty = guilty
        self.begun: set[int] = set()
        """Jobs that have started and not finished."""
        self.attempts: dict[int, int] = {}
        """Attempt number of each job that it began, by offset."""
        self.crashed = asyncio.Event()
        self.worker = Worker(
            cast("Any", None), cast("Exchange", self), "g", "s", TTL_MS / 1000, cluster.attempts
        )
        self.loops = loops

    async def send_reports(
        self, said: Iterable[Report], *, take: int = 0, is_ahead: bool = False, **_: Any
    ) -> WorkResponse:
        """Stand in for `Exchange.send_reports`."""
        await self.some_time()
        taken = self.cluster.work(said, take, is_ahead=is_ahead)
        await self.some_time()
        jobs = [
            (attempt, Record(b"x", offset=offset))
            for offset, attempt in taken.jobs
            if offset not in self.cluster.dead
        ]
        return WorkResponse(taken.lease or 0, jobs, taken.lost, taken.suspects or [], [])

    async def claim_first_rerun(self, group: str, stream: str, record: Record) -> bool:
        await self.some_time()
        self.cluster.reruns[record.offset] += 1
        await self.some_time()
        return self.cluster.reruns[record.offset] == 1

    async def some_time(self) -> None:
        for _ in range(self.cluster.rng.randrange(4)):
            await asyncio.sleep(0)
        if self.crashed.is_set():
            await asyncio.Event().wait()

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(0.01)

    async def run(self, others: Collection[Cluster] = ()) -> None:
        """Work until all jobs are done, also those of `others`, or until the worker crashes."""
        await self.worker.__aenter__()
        loops = [asyncio.create_task(self._loop()) for _ in range(self.loops)]
        crashed = asyncio.create_task(self.crashed.wait())
        while not (all(each.is_over() for each in (self.cluster, *others)) or crashed.done()):
            await asyncio.wait([crashed], timeout=0.001)
        self.crashed.set()
        tasks = [crashed, *loops, cast("asyncio.Task[None]", self.worker._running)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _loop(self) -> None:
        async for job in self.worker:
            async with job:
                offset = job.record.offset or 0
                self.begun.add(offset)
                self.attempts[offset] = job.attempt
                if offset in self.guilty:
                    self.crashed.set()
                for _ in range(self.cluster.rng.choice((0, 0, 1, 10))):
                    await asyncio.sleep(0)
                if self.crashed.is_set():
                    await asyncio.Event().wait()
                self.begun.remove(offset)


@pytest.mark.parametrize("attempts", [1, 2, 3, 5])
async def test_only_the_job_that_crashes_its_worker_becomes_a_dead_letter(
    attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_module, "GATHER_S", 0.001)
    for seed in range(25):
        rng = Random(seed)
        cluster = Cluster(rng, attempts)
        guilty = set(rng.sample(range(JOBS), rng.randrange(1, 4)))
        loops, crashes = rng.choice((1, 1, 2, 5)), Counter[int]()
        async with asyncio.timeout(60):
            while not cluster.is_over():
                process = Process(cluster, loops, guilty - cluster.dead)
                await process.run()
                crashes.update(process.begun & guilty)
                cluster.feed.now += TTL_MS
        assert cluster.dead == guilty, f"seed {seed}"
        assert max(crashes.values()) <= attempts + 1, f"seed {seed}"


@pytest.mark.parametrize("attempts", [1, 2, 3, 4])
async def test_job_that_crashes_the_process_makes_no_dead_letter_in_another_queue(
    attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_module, "GATHER_S", 0.001)
    monkeypatch.setattr(turns, "POLL_S", 0)
    for seed in range(extent(5, 100)):
        rng = Random(seed)
        queues = {Cluster(rng, attempts): set(rng.sample(range(JOBS), n)) for n in (2, 1, 0)}
        crashes = Counter[tuple[Cluster, int]]()
        async with asyncio.timeout(60):
            while not all(cluster.is_over() for cluster in queues):
                crashed, workers = asyncio.Event(), []
                for cluster, guilty in queues.items():
                    workers.append(Process(cluster, rng.choice((1, 3)), guilty - cluster.dead))
                    workers[-1].crashed = crashed
                await asyncio.gather(*(each.run(queues) for each in workers))
                for each in workers:
                    crashes.update((each.cluster, offset) for offset in each.begun & each.guilty)
                for cluster in queues:
                    cluster.feed.now += TTL_MS
        assert [cluster.dead for cluster in queues] == [*queues.values()], f"seed {seed}"
        assert max(crashes.values()) <= max(attempts, 3), f"seed {seed}"


@pytest.mark.parametrize("attempts", [3, 5])
async def test_jobs_after_a_crashing_job_keep_all_their_attempts(
    attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next `kill -9` turns whichever of them is running into a dead letter."""
    monkeypatch.setattr(worker_module, "GATHER_S", 0.001)
    for seed in range(10):
        cluster, guilty = Cluster(Random(seed), attempts), 8 + seed
        first_attempts: dict[int, int] = {}
        async with asyncio.timeout(60):
            while not cluster.is_over():
                process = Process(cluster, 1, {guilty} - cluster.dead)
                await process.run()
                first_attempts = process.attempts | first_attempts
                cluster.feed.now += TTL_MS
        assert first_attempts == dict.fromkeys(range(JOBS), 1), f"seed {seed}"


async def test_kept_turn_protects_a_last_attempt_until_it_is_reported() -> None:
    """Its outcome may be sent only with the request that begins the next suspect."""
    last = cast("Any", SimpleNamespace(admitted_at=None, is_noted=False, ends_at=math.inf))
    own, other = turns.Turns(lambda: [last]), turns.Turns(list)
    with own.joined(), other.joined():
        await own.wait_for(turn := own.ask(last))
        own.begin(turn, [last])
        turn.kept_until = turn.busy_at = math.inf

        await own.wait_for(own.ask(None))
        assert other.must_wait()
        last.is_noted = True
        await own.wait_for(own.ask(None))
        assert not other.must_wait()


async def test_last_attempt_is_not_given_up_when_its_wait_has_just_ended() -> None:
    """The worker's timer may run between the end of the other jobs and the queue's next step."""
    worker = Process(Cluster(Random(0), attempts=1), loops=1, guilty=set()).worker
    last, behind = (
        Job(Record(b"x", offset=offset), 1, 1, math.inf, worker._finish_job, stream="s")
        for offset in range(2)
    )
    last.is_suspect = True
    worker._suspects.add([last, behind])
    worker._fetching = 1
    assert worker._suspects.give_up() == [behind]
    worker._fetching = 0
    assert worker._suspects.give_up() == [last]
