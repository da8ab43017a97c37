"""Every job of a busy service ends in time, whichever jobs hang, crash or fail beside it.

Each seed draws a `Service`. New jobs arrive until its troubles are over, and `Referee` holds the
workers to docs/reference/workers.md. The cluster has one node, because replication would take
most of the CPU time and decides nothing here.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import signal
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from random import Random
from typing import TYPE_CHECKING, Any

from cute_logger import AsyncClient, Client, Job, Record
from cute_logger.common.partitions import stored_name
from cute_logger.testing.sim.system.kernel import Process, kernel
from cute_logger.testing.sim.system.process_state import send_signal

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

TTL_S = 3
GRACE_S = 1
BACKOFF_S = 1
SHORT_S = 0.2
FOREVER_S = 100_000
RESTART_S = 3
"""Longest time from the end of a process until its successor takes jobs."""
OFFER_S = 3
"""Longest time in which one busy worker offers a last attempt to the others."""
IDLE_S = 6
"""Time for which a worker with a free loop may ignore a job, for no reason."""
CHECK_S = 0.5
HEALTHY, HANGS, CRASHES, FAILS = "healthy", "hangs", "crashes", "fails"
KILL, STOP = "kill -9", "SIGTERM"


def now() -> float:
    return kernel.scheduler.now


@dataclass(frozen=True)
class Service:
    workers: int
    loops: int
    """Threads or tasks of each worker."""
    is_async: bool
    partitions: int
    keys: int
    long_s: float
    long_share: float
    backlog: int
    load: float
    """Share of the loops that the arriving jobs keep busy."""
    attempts: int
    time_limit: float | None
    has_lock: bool
    """True if a hung job blocks the other jobs of its process."""
    troubles: tuple[str, ...]

    @classmethod
    def draw(cls, rng: Random) -> Service:
        is_crowded = rng.random() < 0.4  # each worker always has running jobs, and free loops
        workers = rng.randint(3 if is_crowded else 1, 6)
        loops = 8 if is_crowded else rng.choice([1, 2, 4, 8])
        long_s = rng.choice([12, 20] if is_crowded else [0.5, 4, 8])
        is_async = rng.random() < 0.5
        time_limit = rng.choice([None, long_s + 1])
        kinds = [HANGS, HANGS, CRASHES, CRASHES, FAILS, KILL, STOP]
        troubles = rng.choices(kinds, k=rng.randint(1, 4))
        while time_limit is None and troubles.count(HANGS) >= workers:
            troubles[troubles.index(HANGS)] = CRASHES  # one worker stays free of endless jobs
        return cls(
            workers=workers,
            loops=loops,
            is_async=is_async,
            partitions=rng.choice([1, 1, 3]),
            keys=rng.choice([0, 0, 4 * workers * loops]),
            long_s=long_s,
            long_share=1 if is_crowded else rng.choice([0.5, 1]),
            backlog=rng.choice([0, 0, 3 * workers * loops]),
            load=0.4 if is_crowded else rng.choice([0.2, 0.4, 0.7]),
            attempts=rng.choice([1, 1, 2, 3, 4]),
            time_limit=time_limit,
            has_lock=time_limit is not None and not is_async and rng.random() < 0.5,
            troubles=tuple(troubles),
        )

    @property
    def endless_jobs(self) -> int:
        return 0 if self.time_limit else self.troubles.count(HANGS)

    @property
    def sound_workers(self) -> int:
        return self.workers - self.endless_jobs

    @property
    def run_s(self) -> float:
        """Longest run of a job that is not endless."""
        return self.time_limit + GRACE_S if self.time_limit else self.long_s

    @property
    def arrival_s(self) -> float:
        return max(0.3, self.long_s / (self.sound_workers * self.loops * self.load))

    @property
    def last_attempt_s(self) -> float:
        """Longest time until one of the waiting last attempts begins."""
        bound_s = self.run_s + OFFER_S * self.workers
        if self.time_limit is None:
            bound_s += self.run_s  # a new worker does not know yet how long its jobs take
        return bound_s + self.endless_jobs * (max(TTL_S, 2 * self.long_s) + self.long_s)

    @property
    def streams(self) -> list[str]:
        return [f"jobs@{number}" for number in range(self.partitions)]


@dataclass(eq=False)
class Life:
    """One process of a worker."""

    process: Process
    began_at: float = field(default_factory=now)
    running: list[Run] = field(default_factory=list)
    is_locked: bool = False
    is_stopping: bool = False
    is_killed: bool = False
    active_at: float = field(default_factory=now)
    """The last time at which it began a job, or had no free loop."""


@dataclass(eq=False)
class Run:
    entry: Entry
    life: Life
    is_last_attempt: bool
    """True if the job has lost a lease, and another loss would make it a dead letter."""
    is_alone: bool = True
    has_ended: bool = False


@dataclass(eq=False)
class Entry:
    """The referee's knowledge of one job."""

    name: str
    kind: str
    length_s: float
    stream: str
    key: str | None
    offset: int | None = None
    runs: list[Run] = field(default_factory=list)
    is_finished: bool = False
    due_at: float | None = None
    """Time since which no earlier job of its key has been open."""
    deadline: float = math.inf


class Referee:
    """Records the runs of jobs, and checks them and the node's open jobs against the manual."""

    def __init__(self, sim: Sim, service: Service) -> None:
        self.sim = sim
        self.service = service
        self.entries: dict[str, Entry] = {}
        self.open: list[Entry] = []
        self.lives: list[Life] = []
        self.ended_lives: list[Life] = []
        self.restarted_at = -math.inf
        self.last_attempts_moved_at = 0.0
        """The last time at which a last attempt ran, or none waited."""
        self.last_attempts_seen: dict[Entry, float] = {}

    # ---- what the programs report

    def add(self, entry: Entry) -> None:
        self.entries[entry.name] = entry
        self.open.append(entry)

    def start_life(self) -> Life:
        self.lives.append(Life(kernel.process))
        return self.lives[-1]

    def begin(self, life: Life, job: Job) -> Run:
        entry = self.entries[job.record.value.decode()]
        self._check_turn(entry)
        run = Run(entry, life, job.is_suspect and job.attempt + 1 >= self.service.attempts)
        entry.runs.append(run)
        life.running.append(run)
        life.active_at = now()
        if len(life.running) > 1:
            for each in life.running:
                assert not each.is_last_attempt, f"{each.entry.name} does not run alone"
                each.is_alone = False
        if run.is_last_attempt:
            self.last_attempts_moved_at = now()
            self._extend_deadlines(self.service.last_attempt_s + self.service.run_s)
        elif entry.kind != HEALTHY:
            self._extend_deadlines(self.service.run_s + BACKOFF_S)
        return run

    def end(self, run: Run) -> None:
        if len(run.life.running) == self.service.loops:
            run.life.active_at = now()
        run.life.running.remove(run)
        run.has_ended = True

    # ---- checks

    def check(self) -> None:
        self._note_restarts()
        self.open = [entry for entry in self.open if not self._has_ended(entry)]
        due = self._due_jobs()
        for entry in due:
            if entry.due_at is None:
                entry.due_at = now()
                entry.deadline = now() + self._allowance_s()
            assert now() < entry.deadline, (
                f"{entry.name} has not ended {now() - entry.due_at:.0f} s after it was due"
            )
        self._check_last_attempts([entry for entry in due if self._is_last_attempt(entry)])
        self._check_pauses(due)

    def _check_turn(self, entry: Entry) -> None:
        """Check that the earlier jobs of the entry's key have ended, in whichever partition."""
        if entry.key is None or entry not in self.open:
            return
        for earlier in self.open[: self.open.index(entry)]:
            if earlier.key == entry.key and earlier.offset is not None:
                assert self._has_ended(earlier), f"{entry.name} has overtaken {earlier.name}"

    def _allowance_s(self) -> float:
        """Return the time for a job that becomes due: for the backlog, and for the running jobs.

        Each later restart, last attempt and run of a bad job extends it. `check_outcomes` limits
        their number.
        """
        service = self.service
        backlog_s = sum(each.length_s for each in self.open) / service.sound_workers / service.loops
        return 2 * backlog_s + service.last_attempt_s + 2 * service.run_s + TTL_S + RESTART_S

    def _extend_deadlines(self, seconds: float) -> None:
        for entry in self.open:
            entry.deadline += seconds

    def _note_restarts(self) -> None:
        for life in [life for life in self.lives if not life.process.is_alive]:
            self.lives.remove(life)
            self.ended_lives.append(life)
            self.restarted_at = now()
            self._extend_deadlines(self.service.run_s + TTL_S + RESTART_S)

    def _queue(self, entry: Entry) -> Any:
        return self.sim._cluster.nodes[0].replica._engine.machine.groups.jobs.find(
            "g", stored_name(entry.stream)
        )

    def _has_ended(self, entry: Entry) -> bool:
        queue = self._queue(entry)
        if queue is None or entry.offset is None:
            return False
        return entry.offset < queue.read_to and entry.offset not in queue.open

    def _is_last_attempt(self, entry: Entry) -> bool:
        queue = self._queue(entry)
        job = queue and queue.open.get(entry.offset)
        if not (job and job.doubt):
            return False
        attempt = job.attempts if job.lease else job.attempts + 1
        return attempt + 1 >= self.service.attempts

    def _is_running(self, entry: Entry) -> bool:
        return any(not run.has_ended and run.life.process.is_alive for run in entry.runs)

    def _is_endless(self, entry: Entry) -> bool:
        return entry.kind == HANGS and not self.service.time_limit and self._is_running(entry)

    def _due_jobs(self) -> list[Entry]:
        """Return the open jobs that are first of their keys, except endless ones that run."""
        firsts = {entry.key or entry.name: entry for entry in reversed(self.open)}
        for entry in filter(self._is_endless, firsts.values()):
            entry.due_at, entry.deadline = None, math.inf
        return [entry for entry in firsts.values() if not self._is_endless(entry)]

    def has_work(self) -> bool:
        return bool(self._due_jobs())

    def has_trouble(self) -> bool:
        """Return whether a bad job, or one that has been interrupted, has yet to end."""
        return now() < self.restarted_at + TTL_S + RESTART_S or any(
            entry.kind != HEALTHY or any(run.life not in self.lives for run in entry.runs)
            for entry in self._due_jobs()
        )

    def _check_last_attempts(self, entries: list[Entry]) -> None:
        self.last_attempts_seen.update(dict.fromkeys(entries, now()))
        if not entries or any(map(self._is_running, entries)):
            self.last_attempts_moved_at = now()
        waited_s = now() - max(self.last_attempts_moved_at, self.restarted_at + TTL_S)
        assert waited_s < self.service.last_attempt_s + 2 * CHECK_S, (
            f"the last attempt of {entries[-1].name} has not begun in {waited_s:.0f} s"
        )

    def _check_pauses(self, due: list[Entry]) -> None:
        """Check that each last attempt keeps at most one worker from the new jobs."""
        since = now() - IDLE_S
        if since < self.restarted_at + TTL_S:
            return  # a dead process may still hold them
        ignored = [entry.name for entry in due if not entry.runs and entry.due_at < since]
        paused = [
            life
            for life in self.lives
            if life.active_at < since
            and len(life.running) < self.service.loops
            and not life.is_stopping
            and not any(self._is_endless(run.entry) for run in life.running)
        ]
        last_attempts = sum(seen_at >= since for seen_at in self.last_attempts_seen.values())
        assert not ignored or len(paused) <= last_attempts, (
            f"{len(paused)} workers ignore {ignored[-1]}, with {last_attempts} last attempts"
        )

    def check_outcomes(self, letters: list[Record]) -> None:
        dead = [letter.value.decode() for letter in letters]
        assert len(dead) == len(set(dead)), f"repeated dead letters: {dead}"
        for entry in self.entries.values():
            if entry.name in dead:
                self._check_dead_letter(entry)
            elif entry not in self.open:
                assert entry.is_finished, f"{entry.name} is neither finished nor a dead letter"
            if entry.kind == HEALTHY:
                assert len(entry.runs) <= 1 + len(self.ended_lives), f"{entry.name} ran too often"

    def _check_dead_letter(self, entry: Entry) -> None:
        assert entry.runs, f"{entry.name} is a dead letter, and has never run"
        attempts, count, last = self.service.attempts, len(entry.runs), entry.runs[-1]
        if entry.kind == HEALTHY:
            is_excused = last.life.is_killed and last.is_last_attempt
            assert is_excused, f"{entry.name} is a dead letter after {count} runs"
            return
        promised = max(attempts, 2) if entry.kind == CRASHES else attempts
        # A job may lose a lease or a run with any process that another cause has ended.
        own = [run.life for run in entry.runs if run.is_alone and not run.life.is_killed]
        accidents = sum(life not in own for life in self.ended_lives)
        unseen = sum(life not in [run.life for run in entry.runs] for life in self.ended_lives)
        assert promised - unseen <= count <= attempts + 1 + accidents, (
            f"{entry.name} is a dead letter after {count} runs"
        )


# ---- the workers


def work_options(service: Service) -> dict[str, Any]:
    return {
        "group": "g",
        "attempts": service.attempts,
        "dead_letters": "dead",
        "ttl": TTL_S,
        "backoff": BACKOFF_S,
        "partition": "all" if service.partitions > 1 else None,
    }


def conclude(entry: Entry) -> None:
    if entry.kind == CRASHES:
        os._exit(1)
    if entry.kind == FAILS:
        raise ValueError("a bad job")
    entry.is_finished = True


def work_in_threads(referee: Referee) -> None:
    service, life = referee.service, referee.start_life()

    def handle(job: Job) -> None:
        run = begin_or_fail(referee, life, job)
        try:
            life.is_locked |= service.has_lock and run.entry.kind == HANGS
            time.sleep(FOREVER_S if run.entry.kind == HANGS else run.entry.length_s)
            if life.is_locked:
                threading.Event().wait()
            conclude(run.entry)
        finally:
            referee.end(run)

    with (
        suppress(TimeoutError),
        Client(referee.sim.urls) as log,
        log.work("jobs", **work_options(service)) as jobs,
    ):
        jobs.run(handle, threads=service.loops, time_limit=service.time_limit, grace=GRACE_S)
    os._exit(1)


async def work_in_tasks(referee: Referee) -> None:
    service, life = referee.service, referee.start_life()

    async def loop() -> None:
        async for job in jobs:
            async with job:
                run = begin_or_fail(referee, life, job)
                try:
                    async with asyncio.timeout(service.time_limit):
                        await asyncio.sleep(
                            FOREVER_S if run.entry.kind == HANGS else run.entry.length_s
                        )
                    conclude(run.entry)
                finally:
                    referee.end(run)

    def shut_down() -> None:
        jobs.stop()
        for task in tasks:
            asyncio.get_running_loop().call_later(GRACE_S, task.cancel)

    async with (
        AsyncClient(referee.sim.urls) as log,
        log.work("jobs", **work_options(service)) as jobs,
        asyncio.TaskGroup() as group,
    ):
        tasks = [group.create_task(loop()) for _ in range(service.loops)]
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, shut_down)
    os._exit(1)


def begin_or_fail(referee: Referee, life: Life, job: Job) -> Run:
    try:
        return referee.begin(life, job)
    except AssertionError as error:  # `with job` would suppress it
        referee.sim._observer.on_error("a worker", error)
        raise


# ---- the rest of the world


class Producer:
    """Sends the jobs, causes the troubles, and has the referee check twice a second."""

    def __init__(self, referee: Referee, rng: Random) -> None:
        self.referee = referee
        self.service = referee.service
        self.rng = rng
        self.serials = itertools.count()
        self.is_done = False

    async def run(self) -> None:
        async with AsyncClient(self.referee.sim.urls) as self.log:
            await self.log.create_stream("jobs", partitions=self.service.partitions)
            await self.log.create_stream("dead")
            await self._send([HEALTHY] * self.service.backlog)
            for program in self.referee.sim._programs[1:]:
                program.is_done = False
                kernel.scheduler.after(self.rng.random(), program.start)
            await self._keep_busy()
            while self.referee.has_work():
                await asyncio.sleep(CHECK_S)
                self.referee.check()
            self.referee.check_outcomes(await self.log.read("dead"))
        self.is_done = True

    def wait(self, log: Client) -> None:
        """Wait for the end of `run`, for as long as the simulator lets a check take."""
        while not self.is_done:
            time.sleep(1)
        for program in self.referee.sim._programs:
            program.is_done = True  # or the simulator would wait for the keys of endless jobs

    async def _keep_busy(self) -> None:
        troubles = [*self.service.troubles]
        job_at, trouble_at = now(), now() + 1 + self.rng.uniform(0.5, 1) * self.service.long_s
        while troubles or self.referee.has_trouble():
            await asyncio.sleep(self.rng.uniform(0.5, 1) * CHECK_S)
            kinds = []
            while job_at <= now():
                kinds.append(HEALTHY)
                job_at += self.rng.uniform(0.5, 1.5) * self.service.arrival_s
            if troubles and trouble_at <= now():
                trouble_at = now() + self.rng.uniform(0, TTL_S + self.service.long_s)
                if (trouble := troubles.pop(0)) in (KILL, STOP):
                    self._interrupt(trouble)
                else:
                    kinds.append(trouble)
            await self._send(kinds)
            self.referee.check()

    def _interrupt(self, how: str) -> None:
        if not self.referee.lives:
            return
        life = self.rng.choice(self.referee.lives)
        if not life.process.is_alive:
            return
        self.referee.restarted_at = now()
        life.is_stopping = True
        if how == KILL or not send_signal(life.process, signal.SIGTERM):
            life.is_killed = True
            life.process.program.kill(KILL)

    async def _send(self, kinds: list[str]) -> None:
        entries = [self._new_entry(kind) for kind in kinds]
        for stream in self.service.streams:
            if own := [entry for entry in entries if entry.stream == stream]:
                for entry in own:
                    self.referee.add(entry)  # in the order of the commits
                records = [Record(entry.name, key=entry.key) for entry in own]
                receipt = await self.log.produce(stream, records)
                for offset, entry in enumerate(own, receipt.first_offset):
                    entry.offset = offset

    def _new_entry(self, kind: str) -> Entry:
        service, rng = self.service, self.rng
        is_long = rng.random() < service.long_share
        length_s = rng.uniform(0.7, 1) * service.long_s if is_long else rng.uniform(0, SHORT_S)
        number = rng.randrange(service.keys or service.partitions)
        serial = next(self.serials)
        return Entry(
            name=f"job {serial} ({kind})",
            kind=kind,
            length_s=length_s,
            stream=service.streams[(serial if service.keys else number) % service.partitions],
            key=f"key {number}" if service.keys else None,
        )


def keep_one_node(sim: Sim) -> None:
    del sim._cluster.nodes[1:], sim.urls[1:]
    node = sim._cluster.nodes[0]
    node.config = replace(
        node.config,
        cluster={node.id: node.config.cluster[node.id]},
        append_period=1_000,
        check_quorum=10_000,
        election_timeout_min=4_000,
        election_timeout_max=5_000,
    )


def simulate(sim: Sim) -> None:
    rng = Random(sim.seed)
    service = Service.draw(rng)
    sim.note(service)
    keep_one_node(sim)
    referee = Referee(sim, service)
    producer = Producer(referee, rng)
    sim.run("producer", producer.run)
    work = work_in_tasks if service.is_async else work_in_threads
    sim.run("worker", work, referee, copies=service.workers)
    for program in sim._programs[1:]:
        program.is_done = True  # until the producer has created the streams
    sim.eventually(producer.wait)
