"""A subscriber or a consumer reads from a node that loses power, while records keep coming."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterable
from typing import TYPE_CHECKING

from cute_logger import AsyncClient, Record
from cute_logger.client.transport.links.framed import Subscription
from cute_logger.client.transport.subscriptions import Subscriptions

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

RECORDS = 25


def simulate(sim: Sim) -> None:
    seen: list[float] = []
    followed: list[str] = []
    next_page = Subscriptions.next_page

    def noting(owner: Subscriptions, subscription: Subscription, *more: object) -> object:
        followed.append(subscription.node)
        return next_page(owner, subscription, *more)

    Subscriptions.next_page = noting  # type: ignore[method-assign,assignment]

    async def append() -> None:
        async with AsyncClient(sim.urls) as log:
            await log.create_stream("ticks")
            await asyncio.sleep(0.5)
            for _ in range(RECORDS):
                await log.produce("ticks", "tick")
                await asyncio.sleep(0.1 * random.uniform(0.5, 1.5))

    def term() -> int:
        return max(node.replica.status.term for node in sim._cluster.nodes if node.replica)

    async def read(records: AsyncIterable[Record]) -> None:
        async for record in records:
            seen.append(time.monotonic())
            if record.offset == 12:
                first_term = term()
                sim._cluster.nodes[sim.urls.index(followed[-1])].kill(power=True)
            if record.offset == RECORDS - 1:
                elections = max(1, term() - first_term)  # two if the votes were split
                sim.note(f"{max(map(float.__sub__, seen[1:], seen, strict=False))} {elections}")
                return

    async def subscribe() -> None:
        async with AsyncClient(sim.urls[sim.seed % 3]) as log:
            await log.create_stream("ticks")
            if sim.seed % 2:
                await read(log.tail("ticks"))
            else:
                async with log.consume("ticks", group="readers") as records:
                    await read(records)

    sim.run("shop", append)
    sim.run("subscriber", subscribe)
    sim.eventually(lambda: len(seen) == RECORDS)
