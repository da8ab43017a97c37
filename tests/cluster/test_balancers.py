"""Clients that reach three nodes only through the manual's nginx or HAProxy."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import aiohttp
import pytest

from cute_logger.client import AsyncClient, Client
from cute_logger.client.transport import connections
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.testing.cluster import ProcessCluster
from support.haproxy import haproxy
from support.nginx import documented, nginx
from support.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def only_the_balancer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)
    monkeypatch.setattr(connections, "ATTEMPT_S", 2 * DEADLINE_S)  # no timeout saves a call


async def test_reads_through_nginx_pass_a_frozen_follower(
    cluster: ProcessCluster, tmp_path: Path
) -> None:
    follower = min(cluster.http.keys() - {await cluster.leader()})
    with nginx(tmp_path, documented(), cluster.urls) as url, Client(url, timeout=DEADLINE_S) as log:
        index = log.produce("s", b"v", key="k", create=True).index
        for _ in range(10):  # these open the direct connection
            log.get("s", "k")
        cluster.signal(signal.SIGSTOP, follower)
        for _ in range(4):
            assert log.get("s", "k").value == b"v"
        async with AsyncClient(url, timeout=DEADLINE_S, read_from="followers") as other:
            pages = await asyncio.gather(*(other.read("s", after=index) for _ in range(30)))
        assert [len(records) for records in pages] == [1] * 30


async def wait_until_served_by(url: str, names: set[str], *, is_unfit: bool = False) -> None:
    """Wait until exactly these nodes serve six consecutive requests of a client without retries."""
    served: list[str | None] = [None]
    async with aiohttp.ClientSession() as http, asyncio.timeout(DEADLINE_S):
        while set(served[-6:]) != names:
            await asyncio.sleep(0.05)
            try:
                async with http.get(f"{url}/v1/streams?consistency=local") as response:
                    is_expected = response.ok and ("Cute-Unfit" in response.headers) == is_unfit
                    served.append(response.headers["Cute-Node"] if is_expected else None)
            except aiohttp.ClientError:
                served.append(None)


async def test_haproxy_drops_a_frozen_node_and_serves_reads_without_a_leader(
    tmp_path: Path,
) -> None:
    cluster = ProcessCluster(tmp_path)
    cluster.start()
    try:
        leader = await cluster.leader()
        frozen, last = sorted(cluster.http.keys() - {leader})
        async with (
            haproxy(tmp_path, cluster.urls) as url,
            AsyncClient(url, timeout=DEADLINE_S) as log,
        ):
            await log.create_stream("s")
            await wait_until_served_by(url, {leader, frozen, last})
            cluster.signal(signal.SIGSTOP, frozen)
            await asyncio.gather(*(log.produce("s", str(number)) for number in range(6)))
            await wait_until_served_by(url, {leader, last})
            async with AsyncClient(cluster.url(last)) as direct:
                await direct.read("s", after=log.session_token)
            cluster.kill(leader)
            await wait_until_served_by(url, {last}, is_unfit=True)
            records = await log.read("s", consistency="local")
            assert sorted(int(record.value) for record in records) == [*range(6)]
    finally:
        cluster.kill(*cluster.processes)
