"""Real nodes under the kernel's CPU quotas: their leadership, reports, metrics and doctor."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support.command import cute_here
from support.cpu_groups import CpuGroup, cpu_group
from support.processes import PATIENT
from support.waiting import DEADLINE_S, until

Groups = dict[str, CpuGroup]


@pytest.fixture
def groups() -> Iterator[Groups]:
    with ExitStack() as stack:
        yield {name: stack.enter_context(cpu_group()) for name in ("n1", "n2", "n3")}


@asynccontextmanager
async def running(folder: Path, groups: Groups) -> AsyncIterator[ProcessCluster]:
    """Yield a cluster with a node in each group."""
    sites = {name: Site("127.0.0.1", folder, group.prefix) for name, group in groups.items()}
    cluster = ProcessCluster(folder, settings=PATIENT, sites=sites)
    try:
        cluster.start()
        await cluster.leader(DEADLINE_S)
        yield cluster
    finally:
        for group in groups.values():
            group.limit(None)
        cluster.stop()


@asynccontextmanager
async def flooded(url: str) -> AsyncIterator[None]:
    """Send a node as many appends as it takes."""

    async def append(session: aiohttp.ClientSession) -> None:
        while True:
            with suppress(aiohttp.ClientError):
                async with session.post("/v1/streams/lines/records", data="a line\n" * 200) as sent:
                    await sent.read()

    async with AsyncClient(url, timeout=DEADLINE_S) as log:
        await log.create_stream("lines")
    async with aiohttp.ClientSession(url) as session, asyncio.TaskGroup() as group:
        tasks = [group.create_task(append(session)) for _ in range(30)]
        yield
        for task in tasks:
            task.cancel()


def transfers(cluster: ProcessCluster) -> list[str]:
    logs = "".join(map(cluster.log_of, cluster.processes))
    return re.findall(r"transferring leadership: .*", logs)


async def test_equal_limits_keep_the_leader(tmp_path: Path, groups: Groups) -> None:
    async with running(tmp_path, groups) as cluster:
        leader = await cluster.leader()
        for group in groups.values():
            group.limit(0.15)
        async with flooded(cluster.url(leader)):
            await until(lambda: groups[leader].throttled_periods() >= 15, "lasting throttling")
        assert transfers(cluster) == []


async def test_much_smaller_limit_hands_over(tmp_path: Path, groups: Groups) -> None:
    async with running(tmp_path, groups) as cluster:
        leader = await cluster.leader()
        groups[leader].limit(0.1)
        async with flooded(cluster.url(leader)):
            found = await until(lambda: transfers(cluster), "a transfer")
        assert "too little CPU time" in found[0]


async def test_limit_is_reported(tmp_path: Path, groups: Groups) -> None:
    async with running(tmp_path, groups) as cluster:
        groups["n1"].limit(0.1)

        async def is_known() -> bool:
            async with aiohttp.request("GET", f"{cluster.url('n2')}/v1/cluster") as response:
                nodes = (await response.json())["nodes"]
            return {node["id"]: node.get("cpu_limit_millicores") for node in nodes}["n1"] == 100

        async def is_named() -> bool:
            done = await cute_here("doctor", "--server", ",".join(cluster.urls))
            named = r"n1 reaches its CPU limit of 100m, and was throttled in \d+% of the periods"
            return bool(re.search(named, " ".join(done.stdout.decode().split())))

        await until(is_known, "the report of n1")
        async with flooded(cluster.url("n1")):
            await until(is_named, "doctor's note")
        async with aiohttp.request("GET", f"{cluster.url('n1')}/metrics") as response:
            found = dict(re.findall(r"^cute_cpu_(\w+) (.*)", await response.text(), re.M))
        assert found["limit_cores"] == "0.1"
        throttled = float(found["throttled_periods_total"])
        assert 0 < throttled <= groups["n1"].throttled_periods()
        assert throttled < float(found["periods_total"])
