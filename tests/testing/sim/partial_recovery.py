"""After an outage two nodes meet again, and readers that wait at the third leave it in time."""

from __future__ import annotations

import asyncio
from itertools import combinations
from typing import TYPE_CHECKING

from cute_logger import AsyncClient
from cute_logger.testing.sim.system.kernel import kernel

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

READERS = 12
OUTAGE_S = 8
DELAY_S_MAX = 1.0
"""Time from the first append after the outage until every reader has its record."""


def simulate(sim: Sim) -> None:
    received_at: dict[int, float] = {}
    steps: set[str] = set()

    async def read(number: int) -> None:
        while "cut" not in steps:
            await asyncio.sleep(0.05)
        await asyncio.sleep(number / 4)  # the readers move between the nodes at different times
        first = number % len(sim.urls)
        async with AsyncClient([*sim.urls[first:], *sim.urls[:first]]) as log:
            async for _ in log.tail("orders"):
                received_at[number] = kernel.scheduler.now

    async def direct() -> None:
        async with AsyncClient() as log:
            await log.create_stream("orders")
        await asyncio.sleep(1)
        alone, *others = nodes = sim._cluster.nodes
        end = kernel.scheduler.now + OUTAGE_S + sim.seed / 3
        for one, other in combinations(nodes, 2):
            one.machine.cut(other.machine, end + OUTAGE_S if one is alone else end)
        steps.add("cut")
        await asyncio.sleep(end - kernel.scheduler.now)
        async with AsyncClient([node.url for node in others]) as log:
            await log.produce("orders", b"first")
            appended_at = kernel.scheduler.now
        await asyncio.sleep(2 * DELAY_S_MAX)
        delays = [round(at - appended_at, 2) for at in received_at.values()]
        sim.note(f"delays: {delays}")
        assert len(delays) == READERS
        assert max(delays) <= DELAY_S_MAX, delays
        steps.add("checked")

    for number in range(READERS):
        sim.run(f"reader-{number}", read, number)
    sim.run("director", direct)
    sim.eventually(lambda: "checked" in steps)
