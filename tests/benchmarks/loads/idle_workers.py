"""Workers with `partition="all"`: their delay and cost while idle, and their rate on a backlog."""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from contextlib import AsyncExitStack
from typing import Any

from benchmarks.loads.partitions import cpu_time, fill
from benchmarks.tools.systems import CuteSystem, cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Job
from cute_logger.client.aio.concurrency import cancel_tasks
from cute_logger.testing.cluster import ProcessCluster

DELAY_S = 1.0
"""Delay of a delayed job, and shortest pause before a retry."""
ROOT = "the-root-token-of-this-benchmark"


async def idle_workers(
    trial: Trial,
    partitions: int = 32,
    samples: int = 10,
    workers: int = 50,
    idle_s: float = 10,
    records: int = 30_000,
    quota_s: float = 20,
) -> None:
    """Measure workers on all `partitions` of a topic, with three nodes.

    A lone worker gets `samples` new, delayed and retried jobs, and must begin each within a second
    of its being due. One worker runs a backlog of `records`. Then `workers` wait for `idle_s`.
    Last, on one node, workers with a small quota hold jobs for `quota_s`, and must lose no lease.
    A value of 0 omits its part.
    """
    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        if samples:
            await _measure_delays(trial, log, partitions, samples)
        if records:
            await _measure_backlog(trial, log, partitions, records)
        if workers:
            await _measure_idle_cost(trial, cluster, log, partitions, workers, idle_s)
    if quota_s:
        await _hold_jobs_within_quota(trial, quota_s)


async def _measure_delays(trial: Trial, log: AsyncClient, partitions: int, samples: int) -> None:
    await log.create_stream("lone", partitions=partitions)
    draw = random.Random(0)
    delays: dict[str, list[float]] = {"new": [], "delayed": [], "retried": []}
    async with log.work("lone", group="lone", partition="all") as jobs:

        async def next_job(kind: str, due_at: float, waiting: Any) -> Job:
            job = await waiting
            delays[kind].append(time.monotonic() - due_at)
            return job

        for _ in range(samples):
            for kind, delay_s in ("new", None), ("delayed", DELAY_S):
                waiting = asyncio.ensure_future(anext(jobs))
                await asyncio.sleep(draw.uniform(0.5, 1))
                due_at = time.monotonic() + (delay_s or 0)
                await log.produce(f"lone@{draw.randrange(1, partitions)}", "job", delay=delay_s)
                job = await next_job(kind, due_at, waiting)
                if kind == "delayed":
                    pause_s = draw.uniform(DELAY_S, 1.5 * DELAY_S)
                    job.retry(pause_s)
                    job = await next_job("retried", time.monotonic() + pause_s, anext(jobs))
                with job:
                    pass
    for kind, found in delays.items():
        figures = {"median": statistics.median(found) * 1000, "longest": max(found) * 1000}
        trial.note(f"start of a {kind} job, ms", figures)
        trial.expect(max(found) < 1, f"a {kind} job began {max(found):.1f} s after it was due")


async def _measure_backlog(trial: Trial, log: AsyncClient, partitions: int, records: int) -> None:
    await fill(log, "backlog", partitions, records // partitions)
    count = records // partitions * partitions
    began = time.monotonic()
    async with log.work("backlog", group="backlog", partition="all") as jobs:
        for _ in range(count):
            with await anext(jobs):
                pass
    trial.note("backlog, jobs a second", count / (time.monotonic() - began))


async def _measure_idle_cost(
    trial: Trial, cluster: CuteSystem, log: AsyncClient, partitions: int, count: int, seconds: float
) -> None:
    await log.create_stream("idle", partitions=partitions)
    async with AsyncExitStack() as stack:
        waiting = []
        for _ in range(count):
            client = await stack.enter_async_context(AsyncClient(cluster.servers))
            jobs = client.work("idle", group="idle", partition="all")
            await stack.enter_async_context(jobs)
            waiting.append(asyncio.ensure_future(anext(jobs)))
            await asyncio.sleep(0.1)
        await asyncio.sleep(seconds / 2)  # the workers join the partitions
        with cpu_time(cluster, "% of a core", 100 / seconds) as figures:
            await asyncio.sleep(seconds)
        await cancel_tasks(*waiting)
    trial.note(f"{count} idle workers", figures)


async def _hold_jobs_within_quota(trial: Trial, seconds: float) -> None:
    """Let eight workers on two partitions each hold a job, while a second loop waits.

    With a long poll in each partition they would send 16 requests a second; the quota allows 18.
    """
    folder = trial.folder / "quota"
    folder.mkdir()
    async with (
        ProcessCluster.running(folder, count=1, root_token=ROOT) as node,
        AsyncClient(node.urls, token=ROOT) as root,
        AsyncExitStack() as stack,
    ):
        await root.create_stream("quota", partitions=2)
        token = await root.create_token("workers", "admin", requests_per_s=18)
        workers = []
        for _ in range(8):
            client = await stack.enter_async_context(AsyncClient(node.urls, token=token))
            jobs = client.work("quota", group="quota", partition="all", ttl=6)
            workers.append(await stack.enter_async_context(jobs))
            await root.produce("quota@1", "job")
            stack.enter_context(await anext(jobs))
            await asyncio.sleep(0.3)
        waiting = [asyncio.ensure_future(anext(jobs)) for jobs in workers]
        await asyncio.sleep(seconds)
        lost = sum(loop.done() for loop in waiting)  # only an expired job can end such a wait
        await cancel_tasks(*waiting)
    trial.note("leases lost within a quota", lost)
    trial.expect(not lost, f"{lost} of {len(workers)} leases were lost")
