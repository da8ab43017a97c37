"""`jobs.run` and nested jobs: exactly the failed and the hung jobs become dead letters."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice

from cute_logger.client import Client, Job

from ..model import Content, Difference, expect
from ..run import DEADLINE_S, Run, operation
from .dead_letters import adopt_new_records

JOBS = 12
RESTARTS_MAX = 5


@operation(weight=0.5)
async def run_jobs(run: Run) -> None:
    """Fail a batch of nested jobs, let the next job hang, and run the others on threads."""
    name = f"running-{len(run.model.history)}"
    for stream in (name, f"{name}-letters"):
        await run.create(stream, {"segment.bytes": 16_384})
    queue, dead = run.model.partitions[-2:]
    dead.marks = {}
    values = [b"job %02d" % number for number in range(JOBS)]
    await run.append(queue, [Content(value, value) for value in values])
    batch, threads = run.random.randint(2, 5), run.random.randint(1, 4)
    failed, done = await asyncio.to_thread(_work, run, name, dead.name, batch, threads)
    expect("jobs that ran", sorted(failed + done), values)
    expect("failed jobs", len(failed), batch + 1)
    expect("dead letters", sorted(await adopt_new_records(run, dead)), sorted(failed))
    queue.done.update(range(JOBS))


def _work(run: Run, queue: str, dead: str, batch: int, threads: int) -> tuple[list, list]:
    """Return the values of the jobs that failed, and of those that are done."""
    failed, done, is_over = [], [], threading.Event()

    def hang(job: Job) -> None:
        failed.append(job.record.value)
        is_over.wait()

    with Client(run.cluster.urls, timeout=DEADLINE_S / 2) as log:
        work = partial(log.work, queue, group="workers", attempts=1, dead_letters=dead)
        with work() as jobs, ExitStack() as stack:
            failed += [stack.enter_context(job).record.value for job in islice(jobs, batch)]
            raise ValueError("this batch fails")
        with work() as jobs, suppress(TimeoutError):
            jobs.run(hang, time_limit=0.05)
        is_over.set()
        with work(until_empty=True) as jobs:
            jobs.run(lambda job: done.append(job.record.value), threads=threads)
        expect("is_exhausted", jobs.is_exhausted, True)
    return failed, done


@operation(weight=0.2)
async def hang_with_a_lock(run: Run) -> None:
    """Let one job hang with a lock that the others need; only that job becomes a dead letter."""
    name = f"locking-{len(run.model.history)}"
    for stream in (name, f"{name}-letters"):
        await run.create(stream, {"segment.bytes": 16_384})
    queue, dead = run.model.partitions[-2:]
    dead.marks = {}
    values = [b"job %d" % number for number in range(3)]
    await run.append(queue, [Content(value, value) for value in values])
    culprit = run.random.choice(values)
    await asyncio.to_thread(_restart_until_exhausted, run, name, dead.name, culprit)
    expect("dead letters", await adopt_new_records(run, dead), [culprit])
    queue.done.update(range(len(values)))


def _restart_until_exhausted(run: Run, queue: str, dead: str, culprit: bytes) -> None:
    is_over = threading.Event()

    def handle(lock: threading.Lock, job: Job) -> None:
        if job.record.value != culprit:
            time.sleep(0.1)
        with lock:
            if job.record.value == culprit:
                is_over.wait()

    options = {"group": "workers", "attempts": 1, "dead_letters": dead, "until_empty": True}
    with Client(run.cluster.urls, timeout=DEADLINE_S / 2) as log:
        try:
            for _ in range(RESTARTS_MAX):
                with log.work(queue, ttl=4, **options) as jobs, suppress(TimeoutError):
                    jobs.run(partial(handle, threading.Lock()), threads=3, time_limit=2, grace=0)
                if jobs.is_exhausted:
                    return
        finally:
            is_over.set()
    raise Difference(f"{queue} has open jobs after {RESTARTS_MAX} restarts")
