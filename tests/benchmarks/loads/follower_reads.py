"""A benchmark of Python clients that append and read, with and without `read_from`."""

from __future__ import annotations

import asyncio
import os
import time
from statistics import median

from benchmarks.tools.processes import cpu_s
from benchmarks.tools.trial import Trial, spread
from cute_logger.client import AsyncClient
from cute_logger.client.transport.endpoints import ReadFrom
from cute_logger.testing.cluster import ProcessCluster
from support.processes import PATIENT
from support.served_reads import served_reads

READS_PER_APPEND = 19
WITHOUT, WITH = "not given", "followers"


async def follower_reads(
    trial: Trial, clients: int = 16, appends: int = 15, rounds: int = 5
) -> None:
    """Measure each node's share of the reads, and the CPU time for each call.

    Each client appends records of 1 KB to its own stream, and reads each back 19 times. Every round
    has new clients, so it includes their discovery of the nodes.
    """
    async with ProcessCluster.running(trial.folder, *PATIENT) as cluster:
        await _measure(cluster, "followers", clients, 2)  # creates the streams, and warms up
        for _ in range(rounds):
            trial.note(WITHOUT, await _measure(cluster, None, clients, appends))
            trial.note(WITH, await _measure(cluster, "followers", clients, appends))
    for column in "leader, CPU µs", "all nodes, CPU µs", "clients, CPU µs":
        ratio = spread(trial.rounds[WITH][column], trial.rounds[WITHOUT][column])
        trial.remark(f"{column}, with the option to without: {ratio}")
    share = median(trial.rounds[WITH]["leader, %"])
    trial.expect(rounds < 3 or share < 2, f"the leader served {share:.1f} % of the reads")


async def _measure(
    cluster: ProcessCluster, read_from: ReadFrom | None, clients: int, appends: int
) -> dict[str, float]:
    async def serve(stream: str) -> None:
        async with AsyncClient(cluster.urls, read_from=read_from) as log:
            for _ in range(appends):
                value = os.urandom(1000)
                await log.produce(stream, value, create=True)
                for _ in range(READS_PER_APPEND):
                    (newest,) = await log.read(stream, -1, limit=1, consistency="local")
                    assert newest.value == value, "a read missed its own write"

    leader = await cluster.leader()
    reads_before = await served_reads(cluster)
    pids = {name: process.pid for name, process in cluster.processes.items()}
    before_s = {name: cpu_s(pid) for name, pid in pids.items()}
    began_s = time.process_time()
    await asyncio.gather(*(serve(f"orders-{number}") for number in range(clients)))
    clients_s = time.process_time() - began_s
    spent_s = {name: cpu_s(pid) - before_s[name] for name, pid in pids.items()}
    reads = await served_reads(cluster) - reads_before
    shares = {name: 100 * reads[name] / reads.total() for name in pids}
    leader_share = shares.pop(leader)
    calls = clients * appends * (1 + READS_PER_APPEND)
    return {
        "leader, %": leader_share,
        "busier follower, %": max(shares.values()),
        "other follower, %": min(shares.values()),
        "leader, CPU µs": 1e6 * spent_s[leader] / calls,
        "all nodes, CPU µs": 1e6 * sum(spent_s.values()) / calls,
        "clients, CPU µs": 1e6 * clients_s / calls,
    }
