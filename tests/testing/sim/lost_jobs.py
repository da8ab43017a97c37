"""Workers lose the responses with their jobs. Only a job that has run becomes a dead letter."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from cute_logger import AsyncClient, Client
from cute_logger.client.transport.links.http import HttpPool, NoResponse
from cute_logger.testing.sim.system.kernel import kernel

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

ATTEMPTS = 2
START_S = 3
CASES = [(3, 0.0), (3, 4.0), (16, 17.0)]
"""The workers' `ttl`, and the time until they notice a loss, in seconds."""
HEALTHY = [b"job 1", b"job 2"]
CRASHING = b"job that crashes"


def lose_responses(for_s: float, noticed_after_s: float) -> None:
    request = HttpPool.request
    until = kernel.scheduler.now + for_s

    async def lose(*args: Any, **options: Any) -> Any:
        response = await request(*args, **options)
        has_jobs = b"job " in response.body and b"suspects" in response.body
        if has_jobs and kernel.scheduler.now < until:
            await asyncio.sleep(noticed_after_s)
            raise NoResponse("the response was lost")
        return response

    HttpPool.request = lose


def dead_letters(log: Client) -> list[bytes]:
    log.create_stream("dead")
    return [letter.value for letter in log.read("dead")]


def simulate(sim: Sim) -> None:
    ttl, noticed_after_s = CASES[sim.seed % len(CASES)]
    runs: dict[bytes, list[int]] = defaultdict(list)

    async def work() -> None:
        async with AsyncClient() as log:
            await log.create_stream("jobs")
            await log.create_stream("dead")
            options = {"ttl": ttl, "attempts": ATTEMPTS, "dead_letters": "dead"}
            async with log.work("jobs", group="g", **options) as jobs:
                async for job in jobs:
                    async with job:
                        runs[job.record.value].append(job.attempt)
                        if job.record.value == CRASHING:
                            os._exit(1)

    async def produce() -> None:
        async with AsyncClient() as log:
            await asyncio.sleep(START_S)
            await log.produce("jobs", HEALTHY)
            while len(runs) < len(HEALTHY):
                await asyncio.sleep(1)
            if not noticed_after_s:
                await log.produce("jobs", CRASHING)

    def dead_letters_have_run(log: Client) -> None:
        for value in dead_letters(log):
            assert value in runs, f"{value} became a dead letter without running"

    def jobs_have_ended(log: Client) -> None:
        # Nothing tells a first silence that outlasts a long lease from a crash.
        allowed = [[1]] if ttl == 3 else [[1], [2]]
        assert all(runs.get(value) in allowed for value in HEALTHY), runs
        if not noticed_after_s:
            assert dead_letters(log) == [CRASHING]
            assert len(runs[CRASHING]) == ATTEMPTS

    lose_responses(START_S + ATTEMPTS * ttl, noticed_after_s)
    sim.run("worker", work, copies=5)
    sim.run("producer", produce)
    sim.always(dead_letters_have_run)
    sim.eventually(jobs_have_ended)
