"""The cost of consumers and workers of a whole topic, by the number of partitions."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import batched
from statistics import median

from benchmarks.tools.processes import cpu_s_of
from benchmarks.tools.systems import CuteSystem, cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Job, TxAppend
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


async def topic_consumers(
    trial: Trial,
    counts: str = "1,4,64",
    records: int = 256_000,
    singles: int = 40_000,
    live: int = 1_000,
) -> None:
    """Measure the CPU time of a new group's consumer and one node, by the number of partitions.

    The backlogs have `records` in batches of 500, and `singles` in batches of one. In the trickle,
    `live` appends arrive at 200 a second, and are included. A record has 100 bytes.
    """
    async with cute_cluster(trial.folder, 1) as cluster, AsyncClient(cluster.servers) as log:
        for count in map(int, counts.split(",")):
            await fill(log, f"batches-{count}", count, records // count)
            await _fill_singly(log, f"singles-{count}", count, singles)
            await log.create_stream(f"trickle-{count}", partitions=count)
            figures = {
                "batches": await _backlog_s(cluster, log, f"batches-{count}"),
                "singles": await _backlog_s(cluster, log, f"singles-{count}"),
                "trickle": await _trickle_s(cluster, log, f"trickle-{count}", count, live),
            }
            trial.note(f"{count} partitions", {f"{name}, s": s for name, s in figures.items()})


async def _fill_singly(log: AsyncClient, topic: str, count: int, records: int) -> None:
    await log.create_stream(topic, partitions=count)
    for numbers in batched(range(records), 100, strict=False):
        await log.transact([TxAppend(f"{topic}@{n % count}", os.urandom(100)) for n in numbers])


async def _backlog_s(cluster: CuteSystem, log: AsyncClient, topic: str) -> float:
    """Return the median of three groups."""
    seconds = []
    for number in range(3):
        with cpu_time(cluster, "s", 1) as figures:
            async with log.consume(topic, group=f"{topic}-{number}", until_empty=True) as records:
                async for _ in records:
                    pass
        seconds.append(sum(figures.values()))
    return median(seconds)


async def _trickle_s(
    cluster: CuteSystem, log: AsyncClient, topic: str, count: int, appends: int
) -> float:
    async def append() -> None:
        began = time.monotonic()
        for number in range(appends):
            await asyncio.sleep(began + number / 200 - time.monotonic())
            await log.produce(f"{topic}@{number % count}", os.urandom(100))

    async with log.consume(topic, group=topic) as records:
        await log.produce(f"{topic}@0", b"first")
        await anext(records)
        with cpu_time(cluster, "s", 1) as figures:
            appending = asyncio.create_task(append())
            for _ in range(appends):
                await anext(records)
            await appending
    return sum(figures.values())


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
