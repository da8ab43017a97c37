"""One worker loses responses through an older follower, a failover, a rollback and an upgrade."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.client import AsyncClient, TxAppend
from cute_logger.client.transport.links.http import HttpPool, NoResponse
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.command import cute_here
from support.processes import PATIENT
from support.releases import BY_VERSION, NEWEST
from support.waiting import DEADLINE_S, until


@pytest.fixture
def cluster(tmp_path):
    older = Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))
    cluster = ProcessCluster(tmp_path, 3, PATIENT, sites={"n1": older})
    cluster.start()
    yield cluster
    cluster.stop()


async def test_worker_gets_each_job_in_its_first_attempt(cluster, monkeypatch):
    request = HttpPool.request
    leaders_after_loss = []

    async def elect(name):
        async def leads():
            if await cluster.leader() == name:
                return True
            await cute_here("cluster", "transfer", name, "--server", cluster.url(name))
            return False

        await until(leads, f"{name} to lead")

    async def send_to_older_node(pool, method, node, target, **options):
        if "/jobs" not in target:
            return await request(pool, method, node, target, **options)
        response = await request(pool, method, cluster.url("n1"), target, **options)
        if leaders_after_loss and b"a mail" in response.body:
            await elect(leaders_after_loss.pop())
            raise NoResponse("the connection was closed")
        return response

    async def run_job(*, leader_after_loss=None):
        if leader_after_loss is not None:
            leaders_after_loss.append(leader_after_loss)
        receipt = await log.produce("mails", "a mail")
        async with asyncio.timeout(DEADLINE_S), await anext(worker) as job:
            pass
        assert (job.record.offset, job.attempt) == (receipt.first_offset, 1)
        assert not leaders_after_loss

    monkeypatch.setattr(HttpPool, "request", send_to_older_node)
    await elect("n2")
    async with AsyncClient(cluster.urls, timeout=DEADLINE_S) as log:
        await log.create_stream("dead")
        await log.create_stream("results")
        await log.produce("mails", "runs throughout", create=True)
        async with log.work("mails", group="g", ttl=900, attempts=3, dead_letters="dead") as worker:
            running = (await anext(worker)).__enter__()
            await run_job(leader_after_loss="n2")
            await run_job(leader_after_loss="n3")

            cluster.kill("n3")
            cluster.sites["n3"] = cluster.sites["n1"]
            cluster.start("n3")
            await elect("n3")
            await run_job()
            await run_job(leader_after_loss="n3")

            await elect("n2")
            await run_job()
            await run_job()
            await run_job(leader_after_loss="n2")
            await worker.transact(running, [TxAppend("results", "a result")])
        assert await log.committed_offset("g", "mails") == 8
