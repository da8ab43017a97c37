"""Under any flood, the leader serves other clients, stays leader and has bounded memory, and nodes
can still connect to each other.

`make load NAME=floods` measures the latency of a legitimate client.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.certificates import certified
from support.extent import beyond_sample, sampled
from support.floods import FLOODS, MIB, RAFT_FLOODS, RAFT_TLS_FLOODS, flooded, prepare
from support.waiting import DEADLINE_S, until, until_blocking

CALM = "--election-timeout-min 59s --election-timeout-max 60s --check-quorum 59s"
"""Election timeouts that a busy machine never reaches; `raft_is_served` checks Raft's delays."""
RAFT_ROUND_CPU_S_MAX = 2.5
GROWTH_MAX = 64 * MIB
SAMPLE = (
    "slow headers",  # connections
    "slow bodies",  # memory for requests
    "slow readers",  # memory for answers
    "small appends",  # turns
)
"""One flood for each resource that hostile clients could exhaust."""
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


@contextmanager
def raft_is_served(cluster: ProcessCluster, leader: str, follower: str) -> Iterator[None]:
    """Check that the leader keeps exchanging Raft messages with a majority during the block.

    A follower's linearizable read needs such an exchange. Its duration is measured in the leader's
    CPU time, which does not grow when the machine is busy.
    """
    url = f"{cluster.url(follower)}/v1/streams/honest/records"
    url += "?offset=-1&limit=1&consistency=linearizable"
    trust = None if cluster.trust is True else cluster.trust
    stat = Path(f"/proc/{cluster.processes[leader].pid}/stat")
    is_over = threading.Event()

    def cpu_s() -> float:
        user, system = stat.read_text().rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def read_succeeds() -> bool:
        try:
            with urlopen(url, context=trust) as response:
                return bool(response.read())
        except HTTPError as error:
            error.close()
            if error.code not in (503, 504):  # these are timeouts
                raise
            return False

    def longest_round_s() -> float:
        readings = [cpu_s()]
        while len(readings) == 1 or not is_over.wait(0.1):
            until_blocking(read_succeeds)
            readings.append(cpu_s())
        return max(after - before for before, after in pairwise(readings))

    with ThreadPoolExecutor(1) as thread:
        longest = thread.submit(longest_round_s)
        try:
            yield
        finally:
            is_over.set()
    assert longest.result() < RAFT_ROUND_CPU_S_MAX


@pytest.mark.parametrize("kind", sampled(FLOODS, SAMPLE))
async def test_others_are_served_under_a_flood(cluster: ProcessCluster, kind: str) -> None:
    leader = await cluster.leader()
    before = cluster.rss_bytes(leader)
    follower = next(name for name in cluster.http if name != leader)
    with (
        raft_is_served(cluster, leader, follower),
        flooded(kind, "127.0.0.1", cluster.http[leader]),
    ):
        for _ in range(3):
            async with AsyncClient(cluster.urls, timeout=DEADLINE_S) as newcomer:
                await newcomer.produce("honest", "v")
        await until(lambda: cluster.rss_bytes(leader) <= before + GROWTH_MAX, "memory is freed")
    assert await cluster.leader() == leader


@dataclass(frozen=True, slots=True)
class Nodes:
    cluster: ProcessCluster
    ca: Path | None

    def client(self) -> AsyncClient:
        return AsyncClient(self.cluster.urls, ca=self.ca, timeout=DEADLINE_S)


@pytest.fixture(scope="module")
def nodes(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Nodes]:
    """Nodes that use TLS if the fixture's parameter is true."""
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
    """A node restarts, and the leader needs its acknowledgement."""
    cluster = nodes.cluster
    leader = await cluster.leader()
    before = cluster.rss_bytes(leader)
    back, away = (name for name in cluster.http if name != leader)
    cluster.kill(back)
    async with nodes.client() as client:
        with ExitStack() as flood:
            with raft_is_served(cluster, leader, away):
                flood.enter_context(flooded(kind, "127.0.0.1", cluster.raft[leader]))
                cluster.start(back)
                assert await cluster.leader() == leader
            cluster.kill(away)
            await client.produce("honest", "v")
            assert cluster.rss_bytes(leader) < before + GROWTH_MAX
        cluster.start(away)
    assert await cluster.leader() == leader
