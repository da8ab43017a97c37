"""Light clients of another stream: a writer, a worker, a consumer group and `cute doctor`."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute
from support.waiting import until

STREAM = "orders"
APPENDS_PER_S = 20
DELIVERY_S = 10.0
"""Time within which the worker and the consumer must get each record."""
_DOCTOR_S = 10.0


class LightClients:
    def __init__(self, log: AsyncClient, cluster: ProcessCluster) -> None:
        self.errors = Counter[str]()
        self._log = log
        self._cluster = cluster
        self._appends: list[tuple[float, float]] = []
        """The time at which each append was due, and its latency."""
        self._received: dict[str, set[int]] = {"worker": set(), "consumer": set()}

    def p99_ms(self, began: float, seconds: float) -> float:
        """Return the writer's 99th percentile in a period; infinite if nothing succeeded."""
        times = sorted(took for due, took in self._appends if began <= due < began + seconds)
        return 1000 * times[int(0.99 * len(times))] if times else float("inf")

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        await self._log.create_stream(STREAM)
        async with asyncio.TaskGroup() as group:
            clients = {
                "writer": self._write(group),
                "worker": self._work(),
                "consumer": self._consume(),
                "doctor": self._diagnose(),
            }
            tasks = [group.create_task(self._count_errors(*each)) for each in clients.items()]
            yield
            count, readers = len(self._appends), self._received.values()
            delivered = until(lambda: min(map(len, readers)) >= count, "delivery", DELIVERY_S)
            await self._count_errors("readers", delivered)
            for task in tasks:
                task.cancel()

    async def _count_errors(self, name: str, work: Awaitable[None]) -> None:
        try:
            await work
        except Exception as error:
            self.errors[f"{name}: {error!r:.100}"] += 1

    async def _write(self, group: asyncio.TaskGroup) -> None:
        async def append(due: float) -> None:
            await self._log.produce(STREAM, str(due).ljust(200))
            self._appends.append((due, time.monotonic() - due))

        due = time.monotonic()
        while True:
            group.create_task(self._count_errors("writer", append(due)))
            due += 1 / APPENDS_PER_S
            await asyncio.sleep(due - time.monotonic())

    async def _work(self) -> None:
        async with self._log.work(STREAM, group="workers") as jobs:
            async for job in jobs:
                async with job:
                    self._receive("worker", job.record.offset, job.record.value)

    async def _consume(self) -> None:
        async with self._log.consume(STREAM, group="consumers") as records:
            async for record in records:
                self._receive("consumer", record.offset, record.value)

    def _receive(self, name: str, offset: int, value: bytes) -> None:
        self._received[name].add(offset)
        if time.monotonic() - float(value) > DELIVERY_S:
            self.errors[f"{name}: a record took over {DELIVERY_S:.0f} s"] += 1

    async def _diagnose(self) -> None:
        while True:
            servers = ",".join(self._cluster.urls)
            finished = await cute("doctor", "--server", servers, **self._cluster.variables)
            if finished.code:
                self.errors[f"doctor: {finished.stdout.decode()[:200]}{finished.stderr[:200]}"] += 1
            await asyncio.sleep(_DOCTOR_S)
