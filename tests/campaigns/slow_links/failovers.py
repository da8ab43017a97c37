"""Measures the time from a node's failure in the middle of a large transfer to that transfer's end.

The link has 10 Mbit/s and 40 ms, at which the batch needs 3.5 s. Needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
import tempfile
import time
from collections.abc import Collection
from contextlib import closing
from itertools import count, cycle, product
from pathlib import Path

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.netns import Network
from support.tcp_proxy import Address, TcpProxy

from .programs import BATCH
from .sites import HUB, far_program, hub_cluster

FAULTS = ("killed-leader", "frozen-leader", "frozen-follower-at-balancer")
PROGRAMS = ("produce", "read", "tail")
FAULT_AT_BYTES = 1_000_000
_numbers = count()


class Balancer(TcpProxy):
    """A round robin without health checks."""

    def use(self, *ports: int) -> None:
        self._ports = cycle(ports)

    def servers_for(self, port: int) -> Collection[Address]:
        return [(HUB, next(self._ports))]


async def measure(
    network: Network,
    cluster: ProcessCluster,
    balancer: Balancer,
    fault: str,
    program: str,
    python: str,
) -> float:
    """Return the seconds from the fault to the end of the program's call."""
    leader = await cluster.leader()
    link = "balanced" if "balancer" in fault else "direct"
    victim = min(cluster.http.keys() - {leader}) if link == "balanced" else leader
    others = sorted(cluster.http.keys() - {victim})
    urls = [balancer.url] if link == "balanced" else [*map(cluster.url, [victim, *others])]
    balancer.use(cluster.http[victim])
    stream = f"batch-{next(_numbers)}" if program == "produce" else "batch"
    if program == "produce":
        async with AsyncClient(cluster.urls) as log:
            await log.create_stream(stream)
    before = sum(network.bytes_carried(link))
    variables = {"CUTE_SERVER": ",".join(urls)}
    async with far_program(network, link, variables, program, stream, ".", python=python) as far:
        while sum(network.bytes_carried(link)) < before + FAULT_AT_BYTES:
            assert far.returncode is None, "the program ended before the fault"
            await asyncio.sleep(0.1)
        cluster.signal(signal.SIGKILL if "killed" in fault else signal.SIGSTOP, victim)
        began = time.monotonic()
        balancer.use(*(cluster.http[name] for name in [*others, victim]))
        assert far.stdout is not None
        assert await far.stdout.readline(), "the program failed"
        seconds = time.monotonic() - began
    if "killed" in fault:
        cluster.kill(victim)
        cluster.start(victim)
    cluster.signal(signal.SIGCONT, victim)
    await cluster.leader()
    async with AsyncClient(cluster.urls) as log:
        assert [
            each.value async for each in log.read_iter(stream, consistency="linearizable")
        ] == BATCH
    return seconds


async def run_all(options: argparse.Namespace, folder: Path) -> None:
    with closing(Network(["direct", "balanced"])) as network, network.entered():
        async with hub_cluster(folder / "nodes") as (cluster, log), Balancer(host=HUB) as balancer:
            for link in network.hosts:
                network.slow_down(link, 10, 0.04)
            network.allow_only_port("balanced", balancer.port)
            await log.produce("batch", BATCH, create=True)
            for case in product(options.faults, options.programs, options.pythons):
                times = [
                    await measure(network, cluster, balancer, *case) for _ in range(options.rounds)
                ]
                print(*case, *(f"{seconds:.1f} s" for seconds in sorted(times)), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--pythons", nargs="+", default=[sys.executable], help="the clients' builds"
    )
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=PROGRAMS)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(run_all(options, Path(folder)))


if __name__ == "__main__":
    main()
