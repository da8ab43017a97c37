"""The cost of conditions and of keyed jobs, by a topic's number of partitions."""

from __future__ import annotations

import asyncio
import os
import time
from itertools import batched
from random import Random
from statistics import median

from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record, Unchanged

RECENT_KEYS = 16


async def topic_conditions(
    trial: Trial, counts: str = "1,4,64", keys: int = 50_000, calls: int = 100
) -> None:
    """Measure the median time of one append with `Unchanged(record)`, on three nodes.

    The topic has a record of 100 bytes for each of `keys`. An old record is one of these, at
    random. A recent one is among the last 16. The read of the record is not included.
    """
    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        for count in map(int, counts.split(",")):
            topic, rng = f"topic-{count}", Random(count)
            await log.create_stream(topic, partitions=count)
            await _fill(log, topic, [f"key-{number}" for number in range(keys)])
            unused = iter(rng.sample(range(keys), keys))
            for has_index in False, True:
                if has_index:
                    await _index_keys(log, topic)
                old = [f"key-{next(unused)}" for _ in range(calls)]
                recent = [old[-1 - number % RECENT_KEYS] for number in range(calls)]
                figures = {
                    "old record, ms": await _append_ms(log, topic, old),
                    "recent record, ms": await _append_ms(log, topic, recent),
                    "no condition, ms": await _append_ms(log, topic, recent, has_condition=False),
                }
                trial.note(f"{count} partitions, {'an' if has_index else 'no'} index", figures)


async def topic_jobs(trial: Trial, counts: str = "1,4,64", jobs: int = 20_000) -> None:
    """Measure the rate at which a new worker finishes a backlog of keyed jobs, on three nodes.

    Each key has four jobs. A topic that has grown got half of them while it had one partition.
    """
    keys = [f"key-{number % (jobs // 4)}" for number in range(jobs)]
    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        for count in map(int, counts.split(",")):
            for has_grown in (False, True) if count > 1 else (False,):
                topic = f"jobs-{count}-{has_grown}"
                await log.create_stream(topic, partitions=1 if has_grown else count)
                await _fill(log, topic, keys[: jobs // 2])
                await log.alter_stream(topic, partitions=count)
                await _fill(log, topic, keys[jobs // 2 :])
                figures = {"no index, jobs/s": await _job_rate(log, topic, "first", jobs)}
                await _index_keys(log, topic)
                figures["an index, jobs/s"] = await _job_rate(log, topic, "second", jobs)
                trial.note(f"{count} partitions{', grown' * has_grown}", figures)


async def _fill(log: AsyncClient, topic: str, keys: list[str]) -> None:
    async with log.producer(topic) as producer:
        for some in batched(keys, 1000, strict=False):
            await producer.send_many(Record(os.urandom(100), key) for key in some)
            await producer.flush()


async def _index_keys(log: AsyncClient, topic: str) -> None:
    await log.create_index(topic, "by-key", "key")
    while (await log.index(topic, "by-key")).state != "ready":
        await asyncio.sleep(0.2)


async def _append_ms(
    log: AsyncClient, topic: str, keys: list[str], *, has_condition: bool = True
) -> float:
    seconds = []
    for key in keys:
        condition = Unchanged(await log.get(topic, key)) if has_condition else None
        began = time.perf_counter()
        await log.produce(topic, os.urandom(100), key=key, only_if=condition)
        seconds.append(time.perf_counter() - began)
    return 1000 * median(seconds)


async def _job_rate(log: AsyncClient, topic: str, group: str, count: int) -> float:
    began = time.perf_counter()
    async with log.work(topic, group=group) as jobs:
        for _ in range(count):
            async with await anext(jobs):
                pass
    return count / (time.perf_counter() - began)
