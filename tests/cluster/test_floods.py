"""Whatever strangers send to the leader: others are served, it leads on, its memory is bounded, and
nodes find each other.

How long an honest client waits is measured by `make floods`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.certificates import certified
from support.extent import beyond_sample, sampled
from support.floods import FLOODS, MIB, RAFT_FLOODS, RAFT_TLS_FLOODS, flooded, prepare

CALM = "--election-timeout-min 5s --election-timeout-max 6s --check-quorum 5s"
"""The floods share the machine's processors with the nodes."""
GROWTH_MAX = 64 * MIB
SAMPLE = (
    "slow headers",  # connections
    "slow bodies",  # memory for requests
    "slow readers",  # memory for answers
    "small appends",  # turns
)
"""A flood for each thing that strangers may use up."""
RAFT_SAMPLE = ("slow hellos",)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    processes = ProcessCluster(tmp_path_factory.mktemp("flooded"), settings=tuple(CALM.split()))
    processes.start()
    asyncio.run(_prepare(processes))
    yield processes
    processes.stop()


async def _prepare(cluster: ProcessCluster) -> None:
    await prepare(cluster.url(await cluster.leader()))


@pytest.mark.parametrize("kind", sampled(FLOODS, SAMPLE))
async def test_others_are_served_under_a_flood(cluster: ProcessCluster, kind: str) -> None:
    leader = await cluster.leader()
    before = cluster.rss_bytes(leader)
    with flooded(kind, "127.0.0.1", cluster.http[leader]):
        for _ in range(3):
            async with AsyncClient(cluster.urls, timeout=60) as newcomer:
                await newcomer.produce("honest", "v")
        async with asyncio.timeout(60):
            while cluster.rss_bytes(leader) > before + GROWTH_MAX:
                await asyncio.sleep(0.1)
    assert await cluster.leader() == leader


@dataclass(frozen=True, slots=True)
class Nodes:
    cluster: ProcessCluster
    ca: Path | None

    def client(self) -> AsyncClient:
        return AsyncClient(self.cluster.urls, ca=self.ca, timeout=60)


@pytest.fixture(scope="module")
def nodes(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Nodes]:
    """With TLS if the parameter is true."""
    certificates = tmp_path_factory.mktemp("certificates") if request.param else None
    if certificates is not None:
        certified(certificates, "n1", "n2", "n3")
    cluster = ProcessCluster(
        tmp_path_factory.mktemp("nodes"),
        settings=("--insecure", *CALM.split()),
        certificates=certificates,
    )
    cluster.start()
    nodes = Nodes(cluster, certificates / "ca.pem" if certificates is not None else None)
    asyncio.run(_make_stream(nodes))
    yield nodes
    cluster.stop()


async def _make_stream(nodes: Nodes) -> None:
    async with nodes.client() as client:
        await client.create_stream("honest")


@pytest.mark.parametrize(
    ("nodes", "kind"),
    [
        (pytest.param if kind in RAFT_SAMPLE else beyond_sample)(kind in RAFT_TLS_FLOODS, kind)
        for kind in (*RAFT_FLOODS, *RAFT_TLS_FLOODS)
    ],
    indirect=["nodes"],
)
async def test_nodes_reconnect_under_a_flood(nodes: Nodes, kind: str) -> None:
    """One comes back, and the leader needs its acknowledgement."""
    cluster = nodes.cluster
    leader = await cluster.leader()
    before = cluster.rss_bytes(leader)
    back, away = (name for name in cluster.http if name != leader)
    cluster.kill(back)
    async with nodes.client() as client:
        with flooded(kind, "127.0.0.1", cluster.raft[leader]):
            cluster.start(back)
            assert await cluster.leader() == leader
            cluster.kill(away)
            await client.produce("honest", "v")
            assert cluster.rss_bytes(leader) < before + GROWTH_MAX
        cluster.start(away)
    assert await cluster.leader() == leader
