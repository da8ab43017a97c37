"""The cost of consumers and workers with `partition="all"`, by the number of partitions."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.tools.processes import cpu_s_of
from benchmarks.tools.systems import CuteSystem, cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Job
from cute_logger.client.aio.concurrency import for_each


async def partitions(
    trial: Trial, counts: str = "1,6,50,1000", records: int = 30_000, idle_s: float = 45
) -> None:
    """Measure the CPU time of a consumer and a worker on topics with `counts` partitions.

    Each processes a backlog of `records` of 100 bytes, spread evenly and without keys, from its
    start to its exit. It then starts again, and waits for `idle_s`. The figures of the three nodes
    are summed, and include what they use without a client.
    """
    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        for count in map(int, counts.split(",")):
            topic = f"topic-{count}"
            await fill(log, topic, count, records // count)
            for kind in "consume", "work":
                figures = await _busy(cluster, log, kind, topic, records // count * count)
                figures |= await _idle(cluster, log, kind, topic, idle_s)
                trial.note(f"{kind}, {count} partitions", figures)


async def fill(log: AsyncClient, topic: str, count: int, per_partition: int) -> None:
    async def append(name: str) -> None:
        for start in range(0, per_partition, 500):
            await log.produce(name, [os.urandom(100) for _ in range(start, per_partition)[:500]])

    await log.create_stream(topic, partitions=count)
    await for_each((await log.stream(topic)).partitions or [topic], append)


@contextmanager
def cpu_time(cluster: CuteSystem, unit: str, scale: float) -> Iterator[dict[str, float]]:
    figures: dict[str, float] = {}
    client_s, nodes_s = time.process_time(), cpu_s_of(cluster.pids)
    yield figures
    figures[f"client, {unit}"] = (time.process_time() - client_s) * scale
    figures[f"nodes, {unit}"] = (cpu_s_of(cluster.pids) - nodes_s) * scale


def _finish(item: object) -> None:
    if isinstance(item, Job):
        with item:
            pass


async def _busy(
    cluster: CuteSystem, log: AsyncClient, kind: str, topic: str, records: int
) -> dict[str, float]:
    with cpu_time(cluster, "µs a record", 1e6 / records) as figures:
        async with getattr(log, kind)(topic, group=f"{kind}-{topic}", partition="all") as items:
            for _ in range(records):
                _finish(await anext(items))
    return figures


async def _idle(
    cluster: CuteSystem, log: AsyncClient, kind: str, topic: str, seconds: float
) -> dict[str, float]:
    async with getattr(log, kind)(topic, group=f"{kind}-{topic}", partition="all") as items:
        await log.produce(topic, b"last")
        while True:  # the start is over once a record has arrived
            _finish(item := await anext(items))
            if getattr(item, "record", item).value == b"last":
                break
        with cpu_time(cluster, "idle % of a core", 100 / seconds) as figures:
            asyncio.get_running_loop().call_later(seconds, items.stop)
            async for item in items:
                _finish(item)
    return figures
