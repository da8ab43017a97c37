"""`read_from` in deployments; `tests/testing/sim/follower_reads.py` has the faults."""

from __future__ import annotations

import asyncio
import multiprocessing
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from cute_logger import Client
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.nginx import documented, nginx
from support.processes import PATIENT
from support.releases import BY_VERSION, NEWEST
from support.served_reads import served_reads
from support.waiting import until

ROOT_TOKEN = "r" * 40


def read_own_writes(log: Client) -> None:
    for _ in range(4):
        receipt = log.produce("orders", "a pear", create=True)
        for _ in range(12):
            assert log.read("orders", -1)[0].offset == receipt.first_offset


async def until_followers_serve(
    cluster: ProcessCluster, load: Callable[[], None], token: str | None = None
) -> None:
    """Repeat the load until all followers share its reads, and the leader serves none."""

    async def is_spread() -> bool:
        before = await served_reads(cluster, token)
        await asyncio.to_thread(load)
        served = await served_reads(cluster, token) - before
        return served.keys() == cluster.processes.keys() - {leader}

    leader = await cluster.leader()
    await until(is_spread, "reads at all followers")


async def test_tls_and_a_token_for_one_stream(tmp_path: Path) -> None:
    running = ProcessCluster.running(tmp_path, *PATIENT, tls=True, root_token=ROOT_TOKEN)
    async with running as cluster:
        connect = partial(Client, cluster.urls[0], ca=cluster.variables["CUTE_CA"])
        with connect(token=ROOT_TOKEN) as root:
            root.create_stream("orders")
            token = root.create_token("shop", "write", streams="orders", groups=["*"])
        with connect(token=token, read_from="followers") as log:
            await until_followers_serve(cluster, partial(read_own_writes, log), ROOT_TOKEN)


async def test_given_addresses_that_nodes_do_not_advertise(shared_cluster, monkeypatch) -> None:
    monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)
    urls = [url.replace("127.0.0.1", "localhost") for url in shared_cluster.urls]
    with Client(urls, read_from="followers") as log:
        await until_followers_serve(shared_cluster, partial(read_own_writes, log))


async def test_load_balancer(shared_cluster, tmp_path: Path, monkeypatch) -> None:
    with nginx(tmp_path, documented(), shared_cluster.urls) as url:
        with Client(url, read_from="followers") as log:
            await until_followers_serve(shared_cluster, partial(read_own_writes, log))
        monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)  # the only way in
        for read_from in "followers", "leader":
            with Client(url, read_from=read_from) as log:
                read_own_writes(log)
                assert next(log.tail("orders")).offset == 0


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_child_of_a_fork(shared_cluster) -> None:
    leader = await shared_cluster.leader()
    with Client(shared_cluster.url(leader), read_from="followers") as log:
        await until_followers_serve(shared_cluster, partial(read_own_writes, log))
        before = await served_reads(shared_cluster)
        child = multiprocessing.get_context("fork").Process(target=read_own_writes, args=[log])
        child.start()
        await until(lambda: child.exitcode is not None)
    served = await served_reads(shared_cluster) - before
    assert child.exitcode == 0
    assert served[leader] < served.total()


@pytest.mark.beyond_sample
async def test_released_nodes_and_a_new_learner(tmp_path: Path) -> None:
    voters = ["n1", "n2", "n3"]
    sites = {name: Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST])) for name in voters}
    cluster = ProcessCluster(tmp_path, 4, PATIENT, sites)
    cluster.initial_members = voters
    cluster.start(*voters)
    try:
        with Client(cluster.urls[0], read_from="followers") as log:
            await until_followers_serve(cluster, partial(read_own_writes, log))
            cluster.start("n4")
            log.add_member("n4", f"127.0.0.1:{cluster.raft['n4']}", role="learner")
            await until_followers_serve(cluster, partial(read_own_writes, log))
    finally:
        cluster.kill(*cluster.processes)
