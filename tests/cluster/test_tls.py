"""Three nodes that use TLS, with certificates from `cute certs init`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support import netns
from support.command import cute
from support.netns import Network
from support.ports import free_ports
from support.processes import PATIENT, http
from support.sniffer import sniffing
from support.waiting import until

NAMES = ("n1", "n2", "n3")
SECRET, CONTROL = b"nobody else shall read this", b"this is meant to be seen"


@pytest.fixture
def network() -> Iterator[Network]:
    if reason := netns.why_not():
        pytest.skip(reason)
    with contextlib.closing(Network(NAMES)) as network:
        yield network


@pytest.fixture
async def cluster(network: Network, tmp_path: Path) -> AsyncIterator[ProcessCluster]:
    folder = tmp_path / "certs"
    await make_certificates(folder, network)
    sites = {name: Site(network.hosts[name], tmp_path, network.prefix(name)) for name in NAMES}
    without_tokens = ("--insecure",)
    cluster = ProcessCluster(tmp_path, 3, without_tokens, sites, folder, free_ports(6))
    cluster.start()
    with network.entered():
        try:
            yield cluster
        finally:
            cluster.stop()


async def make_certificates(folder: Path, network: Network, *options: str) -> None:
    nodes = [f"--node={name}={host}" for name, host in network.hosts.items()]
    done = await cute("certs", "init", str(folder), *nodes, *options)
    assert done.code == 0, done.stderr


class Load:
    """A load of appends that must all succeed."""

    def __init__(self, cluster: ProcessCluster, ca: Path) -> None:
        self.acknowledged: dict[int, bytes] = {}
        self._cluster = cluster
        self._ca = ca
        self._numbers = itertools.count()

    async def run(self) -> None:
        """Append with a series of short-lived clients, each starting at a different node."""
        for first in itertools.cycle(self._cluster.urls):
            others = [url for url in self._cluster.urls if url != first]
            async with AsyncClient([first, *others], ca=self._ca, timeout=60) as client:
                for _ in range(20):
                    value = SECRET + b" %d" % next(self._numbers)
                    receipt = await client.produce("orders", value, key=SECRET)
                    self.acknowledged[receipt.first_offset] = value

    async def goes_on(self) -> None:
        wanted = len(self.acknowledged) + 100
        await until(lambda: len(self.acknowledged) >= wanted, "appends to go on")


async def test_all_traffic_is_encrypted_and_renewal_interrupts_nothing(
    network: Network, cluster: ProcessCluster, tmp_path: Path
) -> None:
    folder = tmp_path / "certs"

    def has_new_ones(name: str) -> bool:
        return "new certificates are in use" in cluster.log_of(name)

    await cluster.leader()
    with sniffing(network, SECRET, CONTROL, b"orders") as sniffer:
        async with AsyncClient(cluster.urls, ca=folder / "ca.pem") as client:
            await client.create_stream("orders")
            load = Load(cluster, folder / "ca.pem")
            async with asyncio.TaskGroup() as group:
                running = [group.create_task(load.run()) for _ in range(3)]
                await load.goes_on()
                term = (await client.cluster()).term
                await make_certificates(folder, network, "--renew")
                await until(lambda: all(map(has_new_ones, NAMES)), "all nodes to use them")
                await load.goes_on()
                assert (await client.cluster()).term == term
                killed = await cluster.leader()
                cluster.kill(killed)
                await load.goes_on()
                cluster.start(killed)
                await cluster.leader()
                await load.goes_on()
                for task in running:
                    task.cancel()
            records = client.read_iter("orders", consistency="linearizable")
            served = {record.offset: record.value async for record in records}
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as clear:
            clear.sendto(CONTROL, (network.hosts["n1"], 9))
        await until(lambda: CONTROL in sniffer.found, "the sniffer to see what is in the clear")
    assert load.acknowledged.items() <= served.items()
    assert sniffer.found == {CONTROL}
    assert sniffer.seen_bytes > 100 * len(SECRET)


async def test_follower_trusts_the_clusters_ca_when_it_forwards_a_write(tmp_path: Path) -> None:
    """Appends use the relay, so this creates a stream, which is forwarded by HTTP."""
    async with ProcessCluster.running(tmp_path, *PATIENT, tls=True) as cluster:
        leader = await cluster.leader()
        follower = next(node for node in cluster.http if node != leader)
        url = f"{cluster.url(follower)}/v1/streams/orders?timeout_ms=30000"
        status, body, _ = await http("PUT", url, ssl=cluster.trust)
    assert status == 201, body
    assert body["name"] == "orders"
