"""Chosen situations of up to two workers, most with a last attempt. The seed selects one."""

from __future__ import annotations

import asyncio
import os
import time
from typing import TYPE_CHECKING, Any

from every_job_ends import FOREVER_S, keep_one_node, now

from cute_logger import AsyncClient, Client, Job

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

TTL_S = 3
LONG_S = 10
LOST_S = 8
"""Duration of the lease that is lost."""


class Service:
    """Each job's value is its length in seconds, except that of the job `last`."""

    def __init__(self, sim: Sim, log: Client, partitions: int = 1) -> None:
        self.sim = sim
        self.log = log
        self.stream = "jobs" if partitions == 1 else f"jobs@{partitions - 1}"
        self.options: dict[str, Any] = {"partition": "all"} if partitions > 1 else {}
        self.time_limit: float | None = None
        self.threads = 16
        self.begun: list[bytes] = []
        self.free_at = 0.0
        """Time from which the last attempt can run."""
        log.create_stream("jobs", partitions=partitions)
        log.create_stream("dead")

    def work(self) -> None:
        options = {"attempts": 1, "dead_letters": "dead", "ttl": TTL_S, **self.options}
        with Client(self.sim.urls) as log, log.work("jobs", group="g", **options) as jobs:
            running: list[bytes] = []

            def handle(job: Job) -> None:
                value = job.record.value
                if value == b"last" and running:
                    os._exit(1)  # it becomes a dead letter, and has never begun
                self.begun.append(value)
                running.append(value)
                time.sleep(0 if value == b"last" else float(value))
                running.remove(value)

            jobs.run(handle, threads=self.threads, time_limit=self.time_limit)

    def add_worker(self, job_s: float | None = None) -> None:
        """Start a worker, and let it begin a job of this length."""
        if job_s is not None:
            self.send(job_s)
        program = next(each for each in self.sim._programs if each.is_done)
        program.is_done = False
        program.start()
        time.sleep(1)

    def send(self, *lengths_s: float) -> None:
        self.log.produce(self.stream, [str(length) for length in lengths_s])

    def lose_lease(self, *earlier_s: float) -> None:
        """Add jobs of these lengths and the job `last`, and take them as a worker that then
        crashes. Call this first.
        """
        self.log.produce(self.stream, [*map(str, earlier_s), "last"])
        asyncio.run(self._take(len(earlier_s) + 1))
        self.free_at = now() + LOST_S

    async def _take(self, count: int) -> None:
        async with AsyncClient(self.sim.urls) as log:
            exchange = log.work(self.stream, group="g", ttl=LOST_S)._exchange
            await exchange.send_reports([])
            taken = await exchange.send_reports([], take=count, is_ahead=True, wait_s=1)
            assert len(taken.jobs) == count

    def expect_last_attempt(self, within_s: float, job_s: float | None = None) -> None:
        """Wait for the last attempt, and keep sending jobs of `job_s` meanwhile."""
        while b"last" not in self.begun:
            assert now() < self.free_at + within_s, f"no last attempt within {within_s} s"
            if job_s is not None:
                self.send(job_s)
            time.sleep(0.7)
        if job_s is not None:
            assert now() > self.free_at + 3, "a worker was idle"


def busy_workers(service: Service) -> None:
    service.lose_lease()
    service.add_worker()
    service.add_worker()
    service.expect_last_attempt(2 * LONG_S + 6, LONG_S)


def busy_workers_with_a_time_limit(service: Service) -> None:
    service.time_limit = 2 * LONG_S + 1
    service.threads = 32
    service.lose_lease()
    service.add_worker()
    service.add_worker()
    service.expect_last_attempt(service.time_limit + 6, 2 * LONG_S)


def an_idle_worker(service: Service) -> None:
    service.time_limit = 100
    service.lose_lease()
    service.add_worker(90)
    time.sleep(service.free_at - now() + 0.7)
    service.add_worker()  # the busy one has the last attempt by now
    service.expect_last_attempt(5)


def an_endless_job(service: Service) -> None:
    """With a backlog, the other worker has no open poll, and asks for a job only now and then."""
    service.threads = 2
    service.lose_lease()
    service.add_worker(FOREVER_S)
    service.send(*[3.3] * 50)
    service.add_worker()
    service.expect_last_attempt(20)


def endless_jobs_in_all_workers(service: Service) -> None:
    service.threads = 2
    service.lose_lease()
    service.add_worker(FOREVER_S)
    service.send(4)  # so that the next endless job finds no free thread there
    service.add_worker(FOREVER_S)
    time.sleep(service.free_at - now() + 3)
    service.send(*[0.1] * 20)
    time.sleep(8)
    assert service.begun.count(b"0.1") == 20
    assert b"last" not in service.begun
    service.sim._programs[1].kill("a restart")
    service.free_at = now()
    service.expect_last_attempt(6)


def an_endless_last_attempt(service: Service) -> None:
    """One worker gets two last attempts together, and the first one never ends."""
    service.lose_lease(FOREVER_S)
    service.add_worker()
    time.sleep(service.free_at - now() + 3)
    assert service.begun == [str(FOREVER_S).encode()]
    service.add_worker()
    service.expect_last_attempt(8)


def a_lost_lease(service: Service) -> None:
    """The worker that keeps the last attempt is frozen, and the other one runs it meanwhile."""
    service.time_limit = 100
    service.lose_lease()
    service.add_worker(90)
    time.sleep(service.free_at - now() + 5)
    service.sim._programs[1].process.paused_until = now() + 2 * TTL_S
    service.add_worker()
    service.expect_last_attempt(5 + 2 * TTL_S)
    service.send(80)  # the other worker is running the first job again, alone
    time.sleep(2 * TTL_S + 3)
    assert b"80" in service.begun
    assert not [line for line in service.sim._observer._history if "never entered" in line]


def no_job(service: Service) -> None:
    service.add_worker()
    for count in range(1, 6):
        time.sleep(1.13)
        service.send(0)
        time.sleep(1)
        assert len(service.begun) == count, "a lone idle worker has not begun a job within 1 s"


CASES = [
    (busy_workers, 1),
    (busy_workers_with_a_time_limit, 1),
    (an_idle_worker, 1),
    (an_endless_job, 1),
    (an_endless_job, 2),
    (endless_jobs_in_all_workers, 1),
    (a_lost_lease, 1),
    (no_job, 8),
    (an_idle_worker, 2),
    (an_endless_last_attempt, 1),
]


def simulate(sim: Sim) -> None:
    case, partitions = CASES[sim.seed]
    services: list[Service] = []

    def direct() -> None:
        with Client(sim.urls) as log:
            services.append(Service(sim, log, partitions))
            case(services[0])
        for program in sim._programs:
            program.is_done = True

    keep_one_node(sim)
    sim.run("director", direct)
    sim.run("worker", lambda: services[0].work(), copies=2)
    for program in sim._programs[1:]:
        program.is_done = True  # until `add_worker`
    sim.eventually(lambda: sim._programs[0].is_done)
