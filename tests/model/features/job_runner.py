"""`jobs.run` and nested jobs: exactly the failed and the hung jobs become dead letters."""

from __future__ import annotations

import asyncio
import threading
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice

from cute_logger.client import Client, Job

from ..model import Content, expect
from ..run import DEADLINE_S, Run, operation
from .dead_letters import adopt_new_records

JOBS = 12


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
    return failed, done
