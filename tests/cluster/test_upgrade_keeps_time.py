"""A quiet cluster loses no log time while its nodes change between this build and 0.7.0."""

from __future__ import annotations

import asyncio
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.builds import RELEASE_0_7, command_of
from support.command import cute_here
from support.extent import beyond_sample
from support.processes import PATIENT
from support.waiting import DEADLINE_S

QUIET_S = 6


@pytest.mark.parametrize("is_upgrade", [beyond_sample(True), False], ids=["upgrade", "rollback"])
async def test_nodes_of_the_other_build_continue_from_the_leaders_time(
    tmp_path: Path, is_upgrade: bool
) -> None:
    nodes = ProcessCluster(tmp_path, 3, PATIENT)
    earlier = command_of(RELEASE_0_7)

    def start(name: str, prefix: tuple[str, ...]) -> None:
        nodes.sites[name] = replace(nodes.sites[name], prefix=prefix)
        nodes.start(name)

    async def left_ms(name: str) -> int:
        """Return the time left on a lease, which shows the node's log time without a write."""
        async with client(name) as log:
            return (await log.group("g")).streams[0].lease.expires_in_ms

    def client(name: str) -> AsyncClient:
        return AsyncClient(nodes.url(name), timeout=DEADLINE_S)

    try:
        for name in nodes.http:  # n1 holds the feature level back
            start(name, earlier if is_upgrade or name == "n1" else ())
        leader = await nodes.leader()
        async with client(leader) as log:
            if not is_upgrade and leader == "n1":
                await log.transfer_leadership("n2")
                leader = await nodes.leader()
            await log.create_stream("s")
            await log.lease("g", "s", ttl_ms=3_600_000)
        await asyncio.sleep(QUIET_S)
        for name in sorted(nodes.http.keys() - {leader}):
            nodes.signal(signal.SIGTERM, name)
            await asyncio.to_thread(nodes.processes[name].wait, DEADLINE_S)
            start(name, () if is_upgrade else earlier)
            await nodes.leader()
            if is_upgrade:  # the runbook's next step makes an older leader write its time
                await cute_here("cluster", "can-stop", leader, f"--server={nodes.url(name)}")
        before_ms = await left_ms(leader)
        nodes.kill(leader)
        assert await left_ms(await nodes.leader()) < before_ms + QUIET_S * 500
    finally:
        nodes.stop()
