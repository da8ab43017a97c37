"""A node's memory, plain reads and appends beside a crowd of filtered readers and counts."""

from __future__ import annotations

import asyncio
import json
import statistics
import time
from collections import Counter
from typing import Any

import aiohttp

from benchmarks.tools.calls import PROBE, fill, probe
from benchmarks.tools.processes import read_text
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record

MEMORY_MIB_MAX = 220
"""140 MiB for a busy node, plus the three budgets in docs/reference/resources.md."""
BACKLOG = 10_000


def line(number: int) -> Record:
    text = f"GET /orders/{number * 7919 % 100003}/items answered in {number % 97} ms"
    fields = {"level": "INFO", "service": f"s{number % 7}", "id": f"t{number % 5000}", "text": text}
    return Record(json.dumps(fields), headers={"level": "INFO"})


async def scans(
    trial: Trial,
    lines: int = 100_000,
    readers: int = 1000,
    counts: int = 32,
    rounds: int = 3,
    seconds: float = 5.0,
) -> None:
    """Measure one node while readers follow a stream, each with its own filter, and counts repeat.

    In each round the readers get a backlog of 10,000 lines in one batch, and one client appends
    1 KB at a time. The stream then grows to ten times `lines`, and the rounds are repeated. The
    node must stay within 220 MiB, refuse no plain read, and keep half of its rate of appends.
    """
    async with cute_cluster(trial.folder, 1) as cluster:
        node = await cluster.leader()
        async with AsyncClient(node.place.http, timeout=600) as log:
            await log.create_stream("logs", {"compression.type": "zstd"})
            append = await probe(log)

            async def rate() -> float:
                done, began = 0, time.monotonic()
                while time.monotonic() < began + seconds:
                    await append()
                    done += 1
                return done / (time.monotonic() - began)

            for numbers in range(lines), range(lines, 10 * lines):
                await fill(log, "logs", numbers, line)
                ratios = []
                for _ in range(rounds):
                    alone = await rate()
                    async with Crowd(node.place.http, readers, counts) as crowd:
                        await asyncio.sleep(seconds)
                        await log.produce("logs", [*map(line, range(BACKLOG))])
                        ratios.append(await rate() / alone)
                    status = read_text(f"/proc/{node.process.pid}/status")
                    peak = int(status.partition("VmHWM:")[2].split()[0]) / 1024
                    figures = {"peak MiB": peak, "appends/s alone": alone, "share kept": ratios[-1]}
                    trial.note(f"{numbers.stop:,} lines", figures | crowd.responses)
                    trial.expect(not crowd.responses["plain reads refused"], "plain reads failed")
                    trial.expect(peak <= MEMORY_MIB_MAX, f"the node took {peak:.0f} MiB")
                trial.expect(statistics.median(ratios) >= 0.5, "appends lost over half their rate")


class Crowd:
    """Filtered readers, counts, and an application that reads one record ten times a second."""

    def __init__(self, url: str, readers: int, counts: int) -> None:
        self.responses: Counter[str] = Counter()
        self._http = aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(limit=0))
        self._readers, self._counts = readers, counts

    async def __aenter__(self) -> Crowd:
        end = (await self._get("plain reads", "logs/records", limit=1))["high_watermark"]
        work = [self._follow(number, end) for number in range(self._readers)]
        work += [self._count() for _ in range(self._counts)]
        self._tasks = [*map(asyncio.create_task, [*work, self._read()])]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            if not task.cancel():
                task.result()
        await asyncio.wait(self._tasks)
        await self._http.close()

    async def _get(self, kind: str, path: str, **query: Any) -> dict[str, Any]:
        while True:
            async with self._http.get(f"/v1/streams/{path}", params=query) as response:
                self.responses[kind if response.ok else f"{kind} refused"] += 1
                if response.ok:
                    return await response.json()
            await asyncio.sleep(1)

    async def _follow(self, number: int, offset: int) -> None:
        query = {"where": f"id=t{number}", "wait_ms": 30_000}
        while True:
            page = await self._get("filtered pages", "logs/records", offset=offset, **query)
            offset = page["next_offset"]

    async def _count(self) -> None:
        cursor = ""
        while True:
            page = await self._get("count pages", "logs/counts", by="service", cursor=cursor)
            cursor = page["cursor"] or ""

    async def _read(self) -> None:
        while True:
            await self._get("plain reads", f"{PROBE}/records", limit=1)
            await asyncio.sleep(0.1)
