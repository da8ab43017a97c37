"""OTLP log ingestion: throughput, and the effect of leader kills."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import cycle

import aiohttp

from benchmarks.tools.processes import cpu_s_of
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.otlp import PROTOBUF, export, line, pairs

BATCH = 512
"""Lines per request: the default of OpenTelemetry's SDKs."""
RETRIED = (429, 502, 503, 504)
LINES_PER_S = 50_000
_MARK = b"########"


async def otlp(
    trial: Trial, lines: int = 1_000_000, kills: int = 10, senders: int = 6, rounds: int = 3
) -> None:
    """Measure OTLP ingestion on three nodes, and check that leader kills lose no line.

    Requests are protobuf, have 512 lines, and go to the nodes round-robin. A line has 80
    characters, a trace id, three attributes and three resource attributes. Each round sends a fifth
    of `lines` without faults; the target is 50,000 a second. Then all `lines` are sent while
    leaders are killed. Senders retry on the next node as OTLP specifies, so duplicates are counted
    but allowed.
    """
    count = -(-lines // BATCH)
    async with ProcessCluster.running(trial.folder) as cluster:
        for number in range(rounds):
            pids = [process.pid for process in cluster.processes.values()]
            sent = max(count // 5, 1)
            bodies = [*_bodies(sent)]
            began, cpu_s = time.monotonic(), cpu_s_of(pids)
            await _send(cluster, f"rate-{number}", bodies, senders, Counter())
            rate = sent * BATCH / (time.monotonic() - began)
            cpu_us = (cpu_s_of(pids) - cpu_s) * 1e6 / (sent * BATCH)
            trial.note("no faults", {"lines/s": rate, "CPU µs per line, all nodes": cpu_us})
        if rounds and max(trial.rounds["no faults"]["lines/s"]) < LINES_PER_S:
            trial.remark(f"Below the wanted {LINES_PER_S:,} lines a second.")
        await _through_kills(trial, cluster, count, kills, senders)


async def _through_kills(
    trial: Trial, cluster: ProcessCluster, count: int, kills: int, senders: int
) -> None:
    """Send the requests in `kills` parts, and kill the leader in the middle of each part."""
    tally, bodies = Counter[str](), _bodies(count)
    parts = max(kills, 1)
    for part in range(parts):
        leader, done = await cluster.leader(), tally["acknowledged"]
        some = [next(bodies) for _ in range(count * (part + 1) // parts - done)]
        sending = asyncio.create_task(_send(cluster, "logs", some, senders, tally))
        while tally["acknowledged"] < done + len(some) // 2 and not sending.done():
            await asyncio.sleep(0.001)
        if kills:
            cluster.kill(leader)
        await sending
        if kills:
            cluster.start(leader)
    await cluster.leader()
    for name in cluster.http:
        seen = Counter[bytes]()
        async with AsyncClient(cluster.url(name), timeout=120) as log:
            await log.read_page("logs", limit=1, consistency="linearizable")
            async for page in log.read_pages("logs"):
                seen.update(each.value.partition(b'"message":"')[2][:12] for each in page.records)
        wanted = (b"%08d-%03d" % (request, at) for request in range(count) for at in range(BATCH))
        lost = sum(mark not in seen for mark in wanted)
        figures = {"lines": count * BATCH, "lost": lost, "duplicates": seen.total() - len(seen)}
        trial.note(
            f"{kills} leader kills, read from {name}", figures | {"retries": tally["retried"]}
        )
        trial.expect(not lost, f"{name} lacks {lost} lines")


def _bodies(count: int) -> Iterator[bytes]:
    """Yield requests whose lines begin with the request number and the line number."""
    records = [
        line(
            f"{_MARK.decode()}-{at:03} GET /orders/{at * 7919} answered 200".ljust(80, "."),
            timeUnixNano=time.time_ns() + at,
            severityNumber=9,
            severityText="INFO",
            traceId=f"{at + 1:032x}",
            spanId=f"{at + 1:016x}",
            attributes=pairs({"customer": f"c{at}", "http.route": "/orders/{id}", "took_ms": at}),
        )
        for at in range(BATCH)
    ]
    body = export(PROTOBUF, records, **{"host.name": "web-1", "service.version": "1.4.2"})
    return (body.replace(_MARK, b"%08d" % number) for number in range(count))


async def _send(
    cluster: ProcessCluster, stream: str, bodies: Iterable[bytes], senders: int, tally: Counter[str]
) -> None:
    left, urls = iter(bodies), cycle(cluster.urls)
    headers = {"Content-Type": PROTOBUF, "Cute-Stream": stream}

    async def is_taken(body: bytes) -> bool:
        try:
            async with http.post(f"{next(urls)}/v1/logs", data=body, headers=headers) as response:
                text = await response.read()
        except aiohttp.ClientError:
            return False
        if response.status in RETRIED:
            await asyncio.sleep(int(response.headers["Retry-After"]))
        elif (response.status, text) != (200, b""):
            raise RuntimeError(f"a sender would drop these lines: {response.status} {text!r}")
        return response.status == 200

    async def sender() -> None:
        for body in left:
            async with asyncio.timeout(120):
                while not await is_taken(body):
                    tally["retried"] += 1
            tally["acknowledged"] += 1

    async with aiohttp.ClientSession() as http:
        await asyncio.gather(*(sender() for _ in range(senders)))
