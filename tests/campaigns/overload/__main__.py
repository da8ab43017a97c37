"""Check that a cluster serves its capacity under overload, spares other streams, and recovers.

    python -m campaigns.overload [--routes json otlp] [--at leader] [--seconds 20] [--tls]

Each route gets three new nodes with default settings. Senders that time out and retry offer
multiples of the measured capacity, then half of it. They share one stream, except in the row
`streams`. Exits with 1 if a promise of docs/guarantees.md is broken. The distance to each goal is
printed, and fails nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import random
import resource
import secrets
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from yarl import URL

from benchmarks.tools.processes import anonymous_mib
from benchmarks.tools.report import BUILD, scratch
from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.write_routes import LEADER_ONLY, ROUTES, encode

from .light_clients import LightClients
from .senders import PENDING_MAX, OpenLoop, Phase, Target, measure_capacity, run_in_process
from .verdict import OWN_STREAMS, Load, Outcome

STREAM = "bulk"
ROWS = (*ROUTES, OWN_STREAMS)
_CONFIG = {"compression.type": "zstd", "retention.bytes": "128MiB"}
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


async def create_target(
    cluster: ProcessCluster, log: AsyncClient, route: str, at: str, records: int
) -> Target:
    """Create the senders' streams and their token."""
    has_own_streams, ca = route == OWN_STREAMS, cluster.variables.get("CUTE_CA")
    names = [f"{STREAM}-{n}" for n in range(PENDING_MAX)] if has_own_streams else [STREAM]
    for start in range(0, len(names), 50):
        await asyncio.gather(*(log.create_stream(n, _CONFIG) for n in names[start : start + 50]))
    token = await log.create_token("senders", "write") if ca else None
    request = encode("lines" if has_own_streams else route, STREAM, log_lines(records))
    leader = await cluster.leader()
    url = URL(cluster.url(leader if at == "leader" else min(cluster.http.keys() - {leader})))
    return Target((url.host, url.port), ca, request.with_token(token), has_own_streams)


async def stored_records(log: AsyncClient) -> int:
    return sum(each.high_watermark for each in await log.streams() if each.name.startswith(STREAM))


async def run(folder: Path, route: str, at: str, options: argparse.Namespace) -> list[str]:
    """Overload one route, print the figures, and return the broken promises."""
    root, peaks = secrets.token_hex(16) if options.tls else None, dict[int, float]()
    async with (
        ProcessCluster.running(folder, tls=options.tls, root_token=root) as cluster,
        AsyncClient(cluster.urls, token=root, ca=cluster.variables.get("CUTE_CA")) as log,
    ):
        target = await create_target(cluster, log, route, at, options.records)
        light, term = LightClients(log, cluster), (await log.cluster()).term
        pids = [process.pid for process in cluster.processes.values()]
        watching = asyncio.create_task(watch_memory(pids, peaks))
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            generate = partial(asyncio.get_running_loop().run_in_executor, pool, run_in_process)
            async with light.running():
                capacity = await generate(
                    measure_capacity, target, options.records, options.seconds / 2
                )
                usual, first = dict(peaks), await stored_records(log)
                senders = OpenLoop(target, capacity, options.timeout)
                phases, recovery_s = await generate(senders.run, options.loads, options.seconds)
        watching.cancel()
        elections = (await log.cluster()).term - term
        stored = (await stored_records(log) - first) // options.records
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
    parser.add_argument("--routes", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--at", nargs="+", choices=places, default=places)
    parser.add_argument("--loads", nargs="+", type=float, default=(1, 2, 5), help="in capacities")
    parser.add_argument("--seconds", type=float, default=20, help="duration of each load")
    parser.add_argument("--timeout", type=float, default=5, help="the senders', in seconds")
    parser.add_argument("--records", type=int, default=4000, help="in each request")
    parser.add_argument("--tls", action="store_true", help="use TLS and tokens")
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
