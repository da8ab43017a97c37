"""Workers and leaders are killed, and every job is still done, in order within its key."""

from __future__ import annotations

import asyncio
import sys

from cute_logger.client import AsyncClient, Record, Worker
from cute_logger.testing.cluster import ProcessCluster

JOBS = 400
KEYS = 16
HANGING = """
import asyncio, sys
from cute_logger.client import AsyncClient

async def main():
    async with AsyncClient(sys.argv[1]) as log, log.work("jobs", group="g", ttl=3) as jobs:
        async with await anext(jobs) as job:
            print(job.record.value.decode(), flush=True)
            await asyncio.sleep(3600)

asyncio.run(main())
"""


async def test_no_job_is_lost_with_a_worker_or_a_leader(cluster: ProcessCluster) -> None:
    leader = await cluster.leader()
    done: dict[int, int] = {}
    """The attempt on which each job succeeded, in order of completion."""

    async def work(worker: Worker) -> None:
        async with worker as jobs:
            async for job in jobs:
                async with job:
                    await asyncio.sleep(0.002)
                    done.setdefault(int(job.record.value or b""), job.attempt)
                if len(done) == JOBS:
                    for each in workers:
                        each.stop()

    async with AsyncClient(cluster.urls) as log, asyncio.timeout(120):
        await log.create_stream("jobs")
        values = [Record(b"%d" % number, b"%d" % (number % KEYS)) for number in range(JOBS)]
        await log.produce("jobs", [*values])
        hanging = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-c", HANGING, ",".join(cluster.urls)),
            stdout=asyncio.subprocess.PIPE,
        )
        assert hanging.stdout is not None
        stuck = int(await hanging.stdout.readline())
        hanging.kill()
        await hanging.wait()
        workers = [log.work("jobs", group="g", ttl=3) for _ in range(2)]
        working = [asyncio.create_task(work(worker)) for worker in workers]
        while len(done) < JOBS // 4:
            await asyncio.sleep(0.01)
        cluster.kill(leader)
        await asyncio.gather(*working)
        (place,) = (await log.group("g")).streams

    assert sorted(done) == list(range(JOBS))
    assert done[stuck] > 1
    for key in range(KEYS):
        numbers = [number for number in done if number % KEYS == key]
        assert numbers == sorted(numbers)
    assert (place.offset, place.lag) == (JOBS, 0)
