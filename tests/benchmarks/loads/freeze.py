"""The recovery of many released clients from a leader's freeze, and the cost of their probes."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from time import monotonic

import aiohttp

from benchmarks.tools.processes import cpu_s
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient
from cute_logger.node.platforms import maximize_file_limit
from cute_logger.testing.cluster import ProcessCluster
from cute_logger.testing.drill.rate import RECOVERED_SHARE, Rate
from support.builds import command_of
from support.releases import BY_VERSION, NEWEST

CLIENT_PROCESSES = 4
FREEZE_S = 2.0
SETTLE_S = 2.0
WINDOW_S = 3.0
PROBING_S = 1.5
BACK_SHARE = 0.8


async def freeze(
    trial: Trial, nodes: str = "3,5,7", clients: int = 200, seconds: float = 20.0, rounds: int = 3
) -> None:
    """Measure how soon the rate of appends is back after the leader was frozen for 2 s.

    `clients` Python clients of the newest release append 100 bytes at a time: first as fast as they
    can, which gives the capacity, then at a third of that. The time counts from when the leader
    wakes, until 80 % of the earlier rate is back and holds on average for the rest of `seconds`.

    A probe is `GET /v1/cluster`. Its cost is the idle leader's CPU time, less that without probes,
    for one caller and for 50 at once. With `--clients 0`, only that is measured.
    """
    maximize_file_limit()
    for count in rounds * [int(each) for each in nodes.split(",")]:
        row = f"{count} nodes"
        with tempfile.TemporaryDirectory(dir=trial.folder) as folder:
            async with ProcessCluster.running(Path(folder), count=count) as cluster:
                await asyncio.sleep(SETTLE_S)
                figures = {"probe, CPU ms": await _probe_ms(cluster, callers=1)}
                if clients:
                    figures |= await _measure_freeze(trial, row, cluster, clients, seconds)
                figures["one of 50 at once, CPU ms"] = await _probe_ms(cluster, callers=50)
                trial.note(row, figures)


async def _probe_ms(cluster: ProcessCluster, callers: int) -> float:
    leader = await cluster.leader()
    pid = cluster.processes[leader].pid
    before_s = cpu_s(pid)
    await asyncio.sleep(PROBING_S)
    idle_share = (cpu_s(pid) - before_s) / PROBING_S
    before_s = cpu_s(pid)
    began = monotonic()

    async def probe(http: aiohttp.ClientSession) -> int:
        count = 0
        while monotonic() < began + PROBING_S:
            async with http.get(f"{cluster.url(leader)}/v1/cluster") as response:
                await response.read()
            count += 1
        return count

    async with aiohttp.ClientSession(raise_for_status=True) as http:
        counts = await asyncio.gather(*(probe(http) for _ in range(callers)))
    used_s = cpu_s(pid) - before_s - idle_share * (monotonic() - began)
    return 1000 * used_s / sum(counts)


@asynccontextmanager
async def _released_clients(count: int, urls: list[str]) -> AsyncIterator[list[Process]]:
    """Yield processes that together have `count` connected clients."""
    program = Path(__file__).with_name("freeze_clients.py")
    command = [*command_of(BY_VERSION[NEWEST]), sys.executable, "-P", str(program)]
    processes = []
    try:
        for number in range(CLIENT_PROCESSES):
            share = len(range(number, count, CLIENT_PROCESSES))
            words = [*command, str(share), *urls]
            processes.append(await asyncio.create_subprocess_exec(*words, stdin=PIPE, stdout=PIPE))
        for process in processes:
            assert await process.stdout.readline() == b"ready\n", "the clients did not start"
        yield processes
    finally:
        for process in processes:
            if process.returncode is None:
                process.kill()
                await process.wait()


async def _rate_at(period_s: float, processes: list[Process], log: AsyncClient) -> float:
    """Make each client append every `period_s`, and return the cluster's appends per second."""
    for process in processes:
        process.stdin.write(b"%f\n" % period_s)
    await asyncio.sleep(SETTLE_S)
    first = (await log.stream("orders")).high_watermark
    began = monotonic()
    await asyncio.sleep(WINDOW_S)
    return ((await log.stream("orders")).high_watermark - first) / (monotonic() - began)


async def _measure_freeze(
    trial: Trial, row: str, cluster: ProcessCluster, clients: int, seconds: float
) -> dict[str, float]:
    async with AsyncClient(cluster.urls) as log:
        await log.create_stream("orders")
        await log.create_stream("warm-up")
        async with _released_clients(clients, cluster.urls) as processes:
            capacity = await _rate_at(0, processes, log)
            normal = capacity and await _rate_at(3 * clients / capacity, processes, log)
            if not normal:
                trial.expect(False, f"{row}: appends stopped before the freeze")
                return {}
            leader = await cluster.leader()
            cluster.signal(signal.SIGSTOP, leader)
            await asyncio.sleep(FREEZE_S)
            cluster.signal(signal.SIGCONT, leader)
            woke = monotonic()
            await asyncio.sleep(seconds)
            ended = monotonic()
            outputs = await asyncio.gather(*(each.communicate(b"") for each in processes))
        records = log.read_iter("orders", consistency="linearizable")
        stored = {record.offset: record.value.decode() async for record in records}

    results = [json.loads(output) for output, _ in outputs]
    receipts = sorted(receipt for result in results for receipt in result["receipts"])
    is_complete = all(stored.get(offset) == value for _, offset, value in receipts)
    trial.expect(is_complete, f"{row}: acknowledged records are missing")
    trial.expect(len(set(stored.values())) == len(stored), f"{row}: records are duplicated")
    rate = Rate()
    rate.acknowledged_at = [at for at, _, _ in receipts]
    back_s = rate.recovery_s(normal * BACK_SHARE / RECOVERED_SHARE, woke, ended)
    last_share = rate.per_second(ended - WINDOW_S, ended) / normal
    is_back = back_s is not None and last_share >= BACK_SHARE
    trial.expect(is_back, f"{row}: the rate is not back within {seconds:g} s")
    return {
        "capacity, appends/s": capacity,
        "before, appends/s": normal,
        "back after, s": back_s if is_back else seconds,
        "at the end, %": 100 * last_share,
        "failed calls": sum(result["failures"] for result in results),
    }
