"""Three voters at one site and a learner at another, on loopback or over a high-latency link."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any, Final

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site

from .netns import Network
from .ports import free_ports
from .processes import http

FIRST: Final = ("n1", "n2", "n3")
FAR: Final = "n4"


class TwoSites:
    def __init__(self, cluster: ProcessCluster, network: Network | None) -> None:
        self.cluster = cluster
        self.network = network

    def raft_of(self, name: str) -> str:
        return f"{self.cluster.sites[name].host}:{self.cluster.raft[name]}"

    def cut(self) -> None:
        """Cut the link between the sites; on loopback, freeze the learner instead."""
        if self.network is None:
            self.cluster.signal(signal.SIGSTOP, FAR)
        else:
            self.network.cut(*self.network.both_ways(FAR))

    def heal(self) -> None:
        if self.network is None:
            self.cluster.signal(signal.SIGCONT, FAR)
        else:
            self.network.heal()

    async def add_learner(self) -> None:
        self.cluster.start(FAR)
        async with AsyncClient([self.cluster.url(name) for name in FIRST]) as log:
            await log.add_member(FAR, self.raft_of(FAR), "learner", timeout=60)
        await self.cluster.leader()

    async def status(self, name: str) -> dict[str, Any]:
        """Return the node's view of the cluster; empty if it is unreachable or returns an error."""
        try:
            code, body, _ = await http("GET", f"{self.cluster.url(name)}/v1/cluster")
        except OSError, aiohttp.ClientError:
            return {}
        return body if code == 200 else {}

    async def metric(self, name: str, metric: str, **labels: str) -> float | None:
        async with (
            aiohttp.ClientSession() as session,
            session.get(f"{self.cluster.url(name)}/metrics") as answer,
        ):
            families = text_string_to_metric_families(await answer.text())
        samples = (sample for family in families for sample in family.samples)
        return next((s.value for s in samples if (s.name, s.labels) == (metric, labels)), None)


@asynccontextmanager
async def two_sites(
    folder: Path, round_trip_s: float | None = None, *settings: str
) -> AsyncIterator[TwoSites]:
    """Start the first site, and yield both sites once it has a leader; the learner is not started.

    With `round_trip_s`, each node has a network namespace, and this thread and its child processes
    run at the first site.
    """
    with ExitStack() as stack:
        network, sites = None, {}
        if round_trip_s is not None:
            network = stack.enter_context(closing(Network([*FIRST, FAR])))
            network.move_away(FAR, round_trip_s)
            stack.enter_context(network.entered())
            sites = {n: Site(host, folder, network.prefix(n)) for n, host in network.hosts.items()}
            settings = ("--insecure", *settings)
        cluster = ProcessCluster(folder, 4, settings, sites, ports=free_ports(8))
        cluster.initial_members = list(FIRST)
        stack.callback(cluster.stop)
        cluster.start(*FIRST)
        await cluster.leader()
        yield TwoSites(cluster, network)
