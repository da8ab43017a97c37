"""The clients of the load `freeze`, as a program that runs on a released package.

    python freeze_clients.py COUNT URL...

Each line of input sets the seconds between a client's appends. At the end of the input, the program
prints its receipts and failures as JSON.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
import sys
from contextlib import AsyncExitStack
from time import monotonic

from cute_logger import AsyncClient, CuteError


class Writers:
    def __init__(self) -> None:
        self.period_s = 0.0
        self.is_over = False
        self.receipts: list[tuple[float, int, str]] = []
        """The time, offset and value of each acknowledged append."""
        self.failures = 0

    async def write(self, client: AsyncClient) -> None:
        while not self.is_over:
            due = monotonic() + self.period_s * random.uniform(0.5, 1.5)
            value = random.randbytes(50).hex()
            try:
                receipt = await client.produce("orders", value)
            except CuteError:
                self.failures += 1
            else:
                self.receipts.append((monotonic(), receipt.first_offset, value))
            await asyncio.sleep(due - monotonic())


async def main(count: int, urls: list[str]) -> None:
    writers = Writers()
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(urls)) for _ in range(count)]
        for client in clients:
            await client.produce("warm-up", "x")
        print("ready", flush=True)
        writers.period_s = float(await asyncio.to_thread(sys.stdin.readline))
        writing = asyncio.gather(*map(writers.write, clients))
        while line := await asyncio.to_thread(sys.stdin.readline):
            writers.period_s = float(line)
        writers.is_over = True
        await writing
    json.dump({"receipts": writers.receipts, "failures": writers.failures}, sys.stdout)


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(int(sys.argv[1]), sys.argv[2:]))
