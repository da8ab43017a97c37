"""Run a mixed load for hours to detect growth in memory, files, threads or checkpoint time.

    python -m campaigns.hours [--minutes 120] [--every 60]

Single and batched appends, random reads, a tail, a transactional consumer, two workers, short-lived
streams and a Kafka client share three nodes, at a few hundred requests a second. After some
minutes, retention keeps the stored size constant. Prints one row per minute.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from math import nan
from pathlib import Path

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from benchmarks.tools.processes import cpu_s_of, rss_mib
from benchmarks.tools.report import BUILD, scratch
from benchmarks.tools.systems import CuteSystem, cute_cluster, metrics_of
from cute_logger.client import AsyncClient, OffsetTrimmed, TxAppend
from cute_logger.commands.local_cluster import NodeProcess

KEPT = {"segment.bytes": "2MiB", "retention.bytes": "16MiB"}
STREAMS = ("orders", "invoices", "jobs", "dead", "topic")


class Load:
    def __init__(self, cluster: CuteSystem, log: AsyncClient) -> None:
        self.done = Counter[str]()
        self._cluster = cluster
        self._log = log

    async def run(self) -> None:
        """Run the load until it is cancelled or any part of it fails."""
        for stream in STREAMS:
            await self._log.create_stream(stream, KEPT)
        async with asyncio.TaskGroup() as group:
            for per_s, act in (
                (100, self._append),
                (2, self._append_batch),
                (50, self._read),
                (20, self._give_job),
                (0.5, self._use_new_stream),
            ):
                group.create_task(self._often(act, per_s))
            for follow in (self._tail, self._consume, self._work, self._work, self._kafka):
                group.create_task(follow())

    async def _often(self, act: Callable[[int], Awaitable[object]], per_s: float) -> None:
        for number in count():
            await act(number)
            self.done[act.__name__.strip("_")] += 1
            await asyncio.sleep(random.expovariate(per_s))

    async def _append(self, number: int) -> None:
        await self._log.produce("orders", os.urandom(100), key=b"%d" % (number % 10_000))

    async def _append_batch(self, number: int) -> None:
        await self._log.produce("orders", [os.urandom(200) for _ in range(100)])

    async def _read(self, number: int) -> None:
        stream = await self._log.stream("orders")
        offset = random.randint(stream.log_start_offset, stream.high_watermark)
        with suppress(OffsetTrimmed):
            await self._log.read("orders", offset, limit=random.choice((1, 10, 500)))

    async def _give_job(self, number: int) -> None:
        await self._log.produce("jobs", b"%d" % number)

    async def _use_new_stream(self, number: int) -> None:
        name = f"passing-{number}"
        await self._log.create_stream(name)
        await self._log.produce(name, os.urandom(1000), idempotency_key="once")
        await self._log.read(name)
        await self._log.delete_stream(name)

    async def _tail(self) -> None:
        async for _ in self._log.tail("orders"):
            self.done["tailed"] += 1

    async def _consume(self) -> None:
        async with self._log.consume("jobs", group="billing") as jobs:
            async for job in jobs:
                await jobs.transact([TxAppend("invoices", job.value)])
                self.done["transact"] += 1

    async def _work(self) -> None:
        options = {"attempts": 2, "dead_letters": "dead", "on_gap": "skip"}
        async with self._log.work("jobs", group="g", **options) as jobs:
            async for job in jobs:
                async with job:
                    self.done["work"] += 1

    async def _kafka(self) -> None:
        nodes = [url.removeprefix("http://") for url in self._cluster.servers]
        group = {"group_id": "kafka", "auto_offset_reset": "earliest"}
        async with (
            AIOKafkaProducer(bootstrap_servers=nodes, enable_idempotence=True) as producer,
            AIOKafkaConsumer("topic", bootstrap_servers=nodes, **group) as consumer,
        ):
            while True:
                await producer.send_and_wait("topic", os.urandom(100))
                await consumer.getone()
                self.done["kafka"] += 1
                await asyncio.sleep(0.05)


async def figures(node: NodeProcess) -> str:
    """Return the node's memory, open files, threads, and the duration of its last checkpoint."""
    proc = Path(f"/proc/{node.process.pid}")
    files, threads = (len(os.listdir(proc / name)) for name in ("fd", "task"))
    checkpoint_ms = 1000 * (await metrics_of(node)).get("cute_checkpoint_seconds", nan)
    return f"{rss_mib(node.process.pid):.0f} {files} {threads} {checkpoint_ms:.0f}"


async def run(folder: Path, minutes: float, every_s: float) -> None:
    async with cute_cluster(folder) as cluster, AsyncClient(cluster.servers) as log:
        load = Load(cluster, log)
        running = asyncio.create_task(load.run())
        print("Each node: MiB of memory, open files, threads, ms that the last checkpoint took.\n")
        print(f"| minute | {' | '.join(cluster.nodes)} | leader | requests/s | nodes' cores |")
        print(f"|---{'|---' * len(cluster.nodes)}|---|---|---|")
        began = before = time.monotonic()
        while (now := time.monotonic()) < began + 60 * minutes and not running.done():
            done, cpu_s = load.done.total() - load.done["tailed"], cpu_s_of(cluster.pids)
            await asyncio.wait([running], timeout=every_s)
            passed_s = time.monotonic() - now
            rate = (load.done.total() - load.done["tailed"] - done) / passed_s
            cores = (cpu_s_of(cluster.pids) - cpu_s) / passed_s
            nodes = [await figures(node) for node in cluster.nodes.values()]
            leader = (await cluster.leader()).place.id
            minute = (time.monotonic() - before) / 60
            row = [f"{minute:.0f}", *nodes, leader, f"{rate:.0f}", f"{cores:.2f}"]
            print(f"| {' | '.join(row)} |", flush=True)
        if running.done():
            running.result()
        running.cancel()
        print(f"\nDone: {dict(load.done)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=120)
    parser.add_argument("--every", type=float, default=60, help="seconds between two rows")
    arguments = parser.parse_args()
    with scratch(BUILD, "hours") as folder:
        asyncio.run(run(folder, arguments.minutes, arguments.every))


if __name__ == "__main__":
    main()
