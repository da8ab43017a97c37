"""Measures the scrapes of a leader at the limits on streams and positions, with every group behind.

Exits with 1 if they take 3% of a core, or an iteration takes over 200 ms of CPU time. All CPU time
of the node during a scrape is counted, including its other work. Needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import time
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp

from cute_logger.node.http.body_counts import PARTS_MAX
from cute_logger.replication.model.limits import LIMITS
from cute_logger.testing.cluster import ProcessCluster

from .calls import Append, NodeCalls, packed
from .results import ITERATION_MS_MAX
from .steps import READY_S

PERIOD_S = 15
SETTLE_S = 90
"""Pause for the checkpoint that follows the filling."""
CORE_SHARE_MAX = 0.03
RECORDS = 20
TRIMMED_STREAMS = 5


async def fill(leader: NodeCalls, names: list[str], partitions: int) -> None:
    """Write to all partitions, and give the groups positions in the first of each topic."""
    await leader.write_all(
        "PUT", ((f"/v1/streams/{name}", {"partitions": partitions}) for name in names)
    )
    batch = packed(count=RECORDS)
    await leader.append(
        Append(f"{name}@{number}", batch) for name in names for number in range(partitions)
    )
    groups = min(LIMITS["positions_in_all"].most // len(names), LIMITS["positions"].most)
    commits = (
        {
            "group": f"group-{number}",
            "stream": f"{name}@0",
            "offset": RECORDS if partitions > 1 else number % RECORDS,
        }
        for name in names
        for number in range(groups)
    )
    parts = iter(lambda: list(islice(commits, PARTS_MAX)), [])
    await leader.write_all("POST", (("/v1/tx", {"commits": part}) for part in parts))


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def measure(
    leader: NodeCalls, pid: int, stream_count: int, partitions: int, scrapes: int
) -> bool:
    """Print the figures, and return whether they are within the bounds."""
    names = [f"orders-{number}" for number in range(stream_count // partitions)]
    await fill(leader, names, partitions)
    print("  filled", flush=True)
    await asyncio.sleep(SETTLE_S)
    costs_s = []
    for number in range(scrapes):
        next_at = time.monotonic() + PERIOD_S
        before_s = cpu_seconds(pid)
        await leader.download("/metrics")
        costs_s.append(cpu_seconds(pid) - before_s)
        print(f"  scrape {number + 1}: {costs_s[-1]:.2f} s", flush=True)
        await asyncio.sleep(next_at - time.monotonic())
    trims = [(f"/v1/streams/{name}/trim", {"before": RECORDS}) for name in names[:TRIMMED_STREAMS]]
    await leader.write_all("POST", trims)
    await leader.download("/v1/group-notes")
    await asyncio.sleep(PERIOD_S)
    metrics = await leader.metrics()
    share = statistics.mean(costs_s) / PERIOD_S
    longest_ms = 1000 * metrics["cute_event_loop_stall_seconds_max"]
    waits = sum(name.startswith("cute_group_wait_seconds") for name in metrics)
    print(f"{stream_count:,} streams, {waits} waiting times: {share:.1%} of a core")
    print(
        f"CPU time of a scrape: median {statistics.median(costs_s):.2f} s, max {max(costs_s):.2f} s"
    )
    print(f"longest iteration, including the filling and trims: {longest_ms:.0f} ms")
    return waits > 0 and share < CORE_SHARE_MAX and longest_ms <= ITERATION_MS_MAX


async def run(folder: Path, stream_count: int, partitions: int, scrapes: int) -> bool:
    cluster = ProcessCluster(folder, 1)
    cluster.start()
    try:
        name = await cluster.leader(READY_S)
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=READY_S)) as http:
            leader = NodeCalls(http, cluster.url(name))
            return await measure(
                leader, cluster.processes[name].pid, stream_count, partitions, scrapes
            )
    finally:
        cluster.kill(*cluster.processes)
        for log in folder.glob("*.log"):
            print(*(line for line in log.read_text().splitlines() if "stalled" in line), sep="\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--streams", type=int, default=LIMITS["streams"].most, help="they share the positions"
    )
    parser.add_argument(
        "--scrapes", type=int, default=14, help="default: 14, which share one ranking"
    )
    parser.add_argument(
        "--partitions",
        type=int,
        default=1,
        help="of each topic; the groups have read only the first",
    )
    options = parser.parse_args()
    with TemporaryDirectory(prefix="cute-scrapes-") as folder:
        measuring = run(Path(folder), options.streams, options.partitions, options.scrapes)
        return 0 if asyncio.run(measuring) else 1


if __name__ == "__main__":
    sys.exit(main())
