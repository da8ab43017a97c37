"""The clients of the load `fleet`, as a program; each has its own `AsyncClient`.

    python fleet_clients.py PLAN

The plan is JSON: `urls`, `ca`, `token`, the `period_s` of a writer, and the `counts` by kind. At
the end of its input, the program prints the appends and the failures as JSON.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import sys
from collections.abc import Awaitable, Callable
from time import monotonic

from cute_logger import AsyncClient, CuteError

STARTS_PER_S = 50


class Fleet:
    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self.appends: list[list[float | None]] = []
        """The start and the end of each append; the end is None while it is in flight."""
        self.failures: list[str] = []

    async def writer(self, log: AsyncClient, number: int) -> None:
        while True:
            await asyncio.sleep(self._period_s * random.uniform(0.5, 1.5))
            times = [monotonic(), None]
            self.appends.append(times)
            try:
                await log.produce("orders", b"x" * 100)
            finally:
                times[1] = monotonic()

    async def worker(self, log: AsyncClient, number: int) -> None:
        async with log.work("quiet", group="workers") as jobs:
            await anext(aiter(jobs))

    async def consumer(self, log: AsyncClient, number: int) -> None:
        async with log.consume("quiet", group=f"consumer-{os.getpid()}-{number}") as records:
            await anext(aiter(records))

    async def tail(self, log: AsyncClient, number: int) -> None:
        await anext(aiter(log.tail("quiet")))

    async def repeat(
        self, role: Callable[[AsyncClient, int], Awaitable[None]], log: AsyncClient, number: int
    ) -> None:
        while True:
            try:
                await role(log, number)
            except CuteError as error:
                self.failures.append(f"{role.__name__}: {type(error).__name__}")
                await asyncio.sleep(1)


async def main(plan: dict) -> None:
    fleet, tasks = Fleet(plan["period_s"]), []
    for kind, count in plan["counts"].items():
        for number in range(count):
            log = AsyncClient(plan["urls"], ca=plan["ca"], token=plan["token"])
            tasks.append(asyncio.create_task(fleet.repeat(getattr(fleet, kind), log, number)))
            await asyncio.sleep(1 / STARTS_PER_S)
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    for task in tasks:
        if task.done():
            task.result()
    print(json.dumps({"appends": fleet.appends, "failures": fleet.failures}), flush=True)
    os._exit(0)  # closing hundreds of clients takes long


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(json.loads(sys.argv[1])))
