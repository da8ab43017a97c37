"""A node of this build joins a cluster of the previous release that is below that release's level.

It is not ready, so a rolling upgrade stops at the first node.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.replication.levels import BASE_LEVEL
from cute_logger.testing.cluster import ProcessCluster
from support.builds import command_of
from support.history import served_by
from support.processes import PATIENT, http
from support.releases import RELEASES
from support.waiting import DEADLINE_S, until

from .test_rolling_upgrade import level_of

OUTDATED, PREVIOUS = RELEASES[-2:]


def restart(cluster: ProcessCluster, name: str, build: tuple[str, ...]) -> None:
    if name in cluster.processes:
        cluster.kill(name)
    cluster.sites[name] = replace(cluster.sites[name], prefix=build)
    cluster.start(name)


async def readiness_of(url: str) -> Any:
    try:
        return (await http("GET", f"{url}/readyz"))[1]
    except OSError:
        return {}


async def transfer(cluster: ProcessCluster, name: str) -> None:
    async with AsyncClient(cluster.url("n1"), timeout=DEADLINE_S) as client:
        await client.transfer_leadership(name)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ProcessCluster]:
    """n1 leads with the previous release, n2 runs this build, and n3 holds the level back."""
    cluster = ProcessCluster(tmp_path, 3, PATIENT)
    try:
        for name, release in zip(cluster.http, (PREVIOUS, PREVIOUS, OUTDATED), strict=True):
            restart(cluster, name, command_of(release))
        await cluster.leader()
        await transfer(cluster, "n1")
        async with AsyncClient(cluster.url("n1"), timeout=DEADLINE_S) as client:
            await client.produce("orders", "before", create=True)
        restart(cluster, "n2", ())

        async def names_level() -> bool:
            return (await readiness_of(cluster.url("n2"))).get("reason") == "feature_level"

        await until(names_level, "the cause in /readyz")
        yield cluster
    finally:
        cluster.kill(*cluster.processes)


async def test_node_can_be_rolled_back_or_is_ready_once_the_level_has_risen(
    cluster: ProcessCluster,
) -> None:
    problem = await readiness_of(cluster.url("n2"))
    assert f"expected at least {BASE_LEVEL}, got {OUTDATED.level}" in problem["detail"]
    restart(cluster, "n2", command_of(PREVIOUS))
    await cluster.leader()
    assert await level_of(cluster.url("n2")) == OUTDATED.level

    restart(cluster, "n2", ())
    restart(cluster, "n3", command_of(PREVIOUS))
    await cluster.leader()
    assert await level_of(cluster.url("n2")) == BASE_LEVEL
    assert await served_by(cluster.url("n2"), "orders") == [b"before"]


async def test_node_raises_the_level_when_it_leads(cluster: ProcessCluster) -> None:
    await transfer(cluster, "n2")
    cluster.kill("n3")  # it is refused from now on
    await cluster.leader()
    async with AsyncClient(cluster.url("n1"), timeout=DEADLINE_S) as client:
        await client.produce("orders", "after")
    for name in "n1", "n2":
        assert await served_by(cluster.url(name), "orders") == [b"before", b"after"]
        assert await level_of(cluster.url(name)) == BASE_LEVEL
