"""Check that a cluster serves its capacity under overload, spares other streams, and recovers.

    python -m campaigns.overload [--routes json otlp] [--at leader] [--seconds 20]

Each route gets three new nodes with default settings. Senders that time out and retry offer
multiples of the measured capacity, then half of it. Exits with 1 if a promise of
docs/guarantees.md is broken. The distance to each goal is printed, and fails nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import random
import resource
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from yarl import URL

from benchmarks.tools.processes import anonymous_mib
from benchmarks.tools.report import BUILD, scratch
from benchmarks.tools.systems import cute_cluster
from cute_logger.client import AsyncClient
from support.write_routes import LEADER_ONLY, ROUTES, encode

from .light_clients import LightClients
from .senders import OpenLoop, Phase, measure_capacity, run_in_process
from .verdict import Load, Outcome

STREAM = "bulk"
_HEADING = "  load  offered  acknowledged  refused  timed out  writer's p99  generator's CPU"


def log_lines(count: int) -> list[str]:
    """Return JSON lines of about 200 bytes, which compress like real logs."""
    number = random.Random(0).randrange
    return [
        json.dumps(
            {
                "time": f"2026-03-02T08:15:{at // 1000 % 60:02}.{at % 1000:03}Z",
                "level": "info",
                "service": "checkout",
                "customer": number(100_000),
                "message": f"reserved {number(9)} of article {number(10_000)} in warehouse"
                f" {number(20)}, and confirmed it to the customer after {number(500)} ms",
            }
        )
        for at in range(count)
    ]


async def watch_memory(pids: list[int], peaks: dict[int, float]) -> None:
    while True:
        for pid in pids:
            peaks[pid] = max(peaks.get(pid, 0.0), anonymous_mib(pid))
        await asyncio.sleep(0.1)


def report_phase(phase: Phase, capacity: float, p99_ms: float) -> Load:
    """Print a phase's row, with rates as multiples of the capacity, and return its result."""
    offered, acknowledged, refused, late = (
        phase.counts[name] / phase.seconds / capacity
        for name in ("offered", "acknowledged", "refused", "timed out")
    )
    note = "  the generator is the limit" if offered < 0.9 * phase.factor else ""
    print(
        f"{phase.factor:6.1f}{offered:9.2f}{acknowledged:14.2f}{refused:9.2f}{late:11.2f}"
        f"{p99_ms:11.0f} ms{phase.cpu_s / phase.seconds:17.0%}{note}"
    )
    return Load(phase.factor, acknowledged, p99_ms)


async def run(folder: Path, route: str, at: str, options: argparse.Namespace) -> list[str]:
    """Overload one route, print the figures, and return the broken promises."""
    request, peaks = encode(route, STREAM, log_lines(options.records)), dict[int, float]()
    async with cute_cluster(folder) as cluster, AsyncClient(cluster.servers) as log:
        await log.create_stream(STREAM, {"compression.type": "zstd", "retention.bytes": "128MiB"})
        url = URL((await (cluster.leader() if at == "leader" else cluster.follower())).place.http)
        address, term = (url.host, url.port), (await log.cluster()).term
        light = LightClients(log, cluster.servers)
        watching = asyncio.create_task(watch_memory(cluster.pids, peaks))
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            generate = partial(asyncio.get_running_loop().run_in_executor, pool, run_in_process)
            async with light.running():
                capacity = await generate(
                    measure_capacity, address, request, options.records, options.seconds / 2
                )
                usual, first = dict(peaks), (await log.stream(STREAM)).high_watermark
                senders = OpenLoop(address, request, capacity, options.timeout)
                phases, recovery_s = await generate(senders.run, options.loads, options.seconds)
        watching.cancel()
        elections = (await log.cluster()).term - term
        stored = ((await log.stream(STREAM)).high_watermark - first) // options.records
    print(
        f"\n{route} at the {at}: capacity {capacity * options.records:,.0f} records/s\n{_HEADING}"
    )
    outcome = Outcome(
        route=route,
        loads=[
            report_phase(phase, capacity, light.p99_ms(phase.began, phase.seconds))
            for phase in phases
        ],
        timeout_s=options.timeout,
        light_errors=light.errors,
        recovery_s=recovery_s,
        elections=elections,
        peak_mib=max(peaks.values()),
        growth_mib=max(peaks[pid] - usual[pid] for pid in peaks),
        acknowledged=sum(phase.counts["acknowledged"] for phase in phases),
        stored=stored,
    )
    broken = [*outcome.broken_promises()]
    print(
        f"  recovery after {recovery_s:.0f} s, {elections} elections,"
        f" at most {outcome.peak_mib:.0f} MiB in a node,"
        f" {stored} requests stored for {outcome.acknowledged} acknowledged\n"
        f"  promises: {'; '.join(broken) or 'all kept'}\n"
        f"  goals: {'; '.join(outcome.distances())}",
        flush=True,
    )
    return broken


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    places = ("leader", "follower")
    parser.add_argument("--routes", nargs="+", choices=ROUTES, default=ROUTES)
    parser.add_argument("--at", nargs="+", choices=places, default=places)
    parser.add_argument("--loads", nargs="+", type=float, default=(1, 2, 5), help="in capacities")
    parser.add_argument("--seconds", type=float, default=20, help="duration of each load")
    parser.add_argument("--timeout", type=float, default=5, help="the senders', in seconds")
    parser.add_argument("--records", type=int, default=4000, help="in each request")
    options, failures = parser.parse_args(), []
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    for route in options.routes:
        for at in options.at:
            if at == "follower" and route in LEADER_ONLY:
                print(f"\n{route} at the follower: skipped, since it sends clients to the leader")
                continue
            with scratch(BUILD, "overload") as folder:
                found = asyncio.run(run(folder, route, at, options))
            failures += [f"{route} at the {at}: {each}" for each in found]
    sys.exit("\n".join(failures) or 0)


if __name__ == "__main__":
    main()
