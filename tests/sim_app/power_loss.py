"""A subscriber reads from a node that loses power, while records keep coming."""

from __future__ import annotations

import asyncio
import random
import time
from typing import TYPE_CHECKING

from cute_logger import AsyncClient

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

RECORDS = 25


def simulate(sim: Sim) -> None:
    node = sim._cluster.nodes[sim.seed % 3]
    seen: list[float] = []

    async def append() -> None:
        async with AsyncClient(sim.urls) as log:
            await log.create_stream("ticks")
            for _ in range(RECORDS):
                await log.produce("ticks", "tick")
                await asyncio.sleep(0.2 * random.uniform(0.5, 1.5))

    async def subscribe() -> None:
        async with AsyncClient([node.url]) as log:
            await log.create_stream("ticks")
            async for record in log.tail("ticks"):
                seen.append(time.monotonic())
                if record.offset == 8:
                    node.kill(power=True)
                if record.offset == RECORDS - 1:
                    sim.note(max(map(float.__sub__, seen[1:], seen)))
                    return

    sim.run("shop", append)
    sim.run("subscriber", subscribe)
    sim.eventually(lambda: len(seen) == RECORDS)
