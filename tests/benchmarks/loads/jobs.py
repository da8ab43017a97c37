"""Job throughput. `python -m benchmarks.loads.jobs STREAM URL …` runs a worker."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from asyncio.subprocess import PIPE

from benchmarks.tools.calls import fill
from benchmarks.tools.processes import cpu_s_of
from benchmarks.tools.systems import CuteSystem, cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record

RECORDS = {
    "plain": lambda number: Record(os.urandom(100)),
    "keys": lambda number: Record(os.urandom(100), b"%d" % (number % 10_000)),
}


async def jobs(trial: Trial, jobs: int = 200_000, workers: int = 2, rounds: int = 3) -> None:
    """Measure how many jobs per second `workers` processes complete with an empty handler.

    Records have 100 bytes. In the row `keys` they share 10,000 keys, and each job waits for the
    previous one with its key. A job counts once its completion is stored on a majority.
    """
    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        for number in range(rounds):
            for kind, record in RECORDS.items():
                stream = f"{kind}-{number}"
                await log.create_stream(stream)
                await fill(log, stream, range(jobs), record)
                trial.note(kind, await _work_off(cluster, log, stream, jobs, workers))


async def _work_off(
    cluster: CuteSystem, log: AsyncClient, stream: str, jobs: int, workers: int
) -> dict[str, float]:
    command = (sys.executable, "-m", __name__, stream, *cluster.servers)
    done, first, nodes_s = 0, 0, cpu_s_of(cluster.pids)
    processes = [
        await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
        for _ in range(workers)
    ]
    while done < jobs:
        if not first:  # the time in which the processes start does not count
            began, first = time.monotonic(), done
        await asyncio.sleep(0.05)
        done = await log.committed_offset("g", stream, consistency="local") or 0
    took_s, nodes_s = time.monotonic() - began, cpu_s_of(cluster.pids) - nodes_s
    outputs = await asyncio.gather(*(process.communicate(b"end") for process in processes))
    return {
        "jobs/s": (jobs - first) / took_s,
        "nodes' CPU µs a job": nodes_s / jobs * 1e6,
        "workers'": sum(float(output) for output, _ in outputs) / jobs * 1e6,
    }


async def _work(stream: str, *urls: str) -> None:
    """Process jobs until input arrives on stdin, then print the CPU time used."""
    began_s = time.process_time()
    async with AsyncClient(urls) as log, log.work(stream, group="g") as given:
        asyncio.get_running_loop().add_reader(sys.stdin, given.stop)
        async for job in given:
            async with job:
                pass
    print(time.process_time() - began_s)


if __name__ == "__main__":
    asyncio.run(_work(*sys.argv[1:]))
