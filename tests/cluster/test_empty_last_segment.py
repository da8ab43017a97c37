"""Nodes rewrite a stream's newest batch when an empty segment follows it, and keep the hash chain.

Apply chains the next batch to the original one, however far a node's own compaction has come. n1
runs the newest release, so both builds must agree on that.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from data_folders import level_6

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.builds import command_of
from support.command import cute_here
from support.extent import beyond_sample
from support.kafka import kafka
from support.processes import PATIENT
from support.releases import RELEASES
from support.waiting import DEADLINE_S, until

from .test_rolling_upgrade import SMALL_LOG

EXPECTED = {"idle": [b"new"], "trimmed": [], "large": level_6.LARGE}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    cluster = ProcessCluster(tmp_path, settings=(*SMALL_LOG, *PATIENT, "--compaction-period=100ms"))
    cluster.sites["n1"] = replace(cluster.sites["n1"], prefix=command_of(RELEASES[-1]))
    cluster.start()
    yield cluster
    cluster.stop()


@pytest.fixture
def restored(tmp_path: Path) -> Iterator[ProcessCluster]:
    (tmp_path / "restored").mkdir()
    node = ProcessCluster(tmp_path / "restored", 1)
    yield node
    node.stop()


def has_rewritten_ends(data: Path, count: int) -> bool:
    """Return whether `count` streams end with a rewritten segment and an empty one."""
    streams = [sorted(folder.glob("*.log")) for folder in (data / "streams").iterdir()]
    ends = [files[-1] for files in streams if len(files) > 1 and "-" in files[-2].stem]
    with suppress(FileNotFoundError):  # the node has just replaced it
        return sum(not end.stat().st_size for end in ends) == count
    return False


async def succeed(*words: object) -> None:
    done = await cute_here(*map(str, words))
    assert done.code == 0, done


async def check_chains_continue(cluster: ProcessCluster) -> None:
    await cluster.leader()
    async with AsyncClient(cluster.urls) as client:
        for stream in EXPECTED:
            await client.produce(stream, "next", key="other")
    for url in cluster.urls:
        async with AsyncClient([url]) as client:
            for stream, values in EXPECTED.items():
                found = client.read_iter(stream, consistency="linearizable")
                assert [each.value async for each in found] == [*values, b"next"]
    cluster.signal(signal.SIGTERM)
    for name, process in cluster.processes.items():
        assert await asyncio.to_thread(process.wait, DEADLINE_S) == 0
        await succeed("log", "verify", cluster.data_of(name))


@pytest.mark.parametrize(("leader", "behind"), [("n2", "n1"), beyond_sample("n1", "n2")])
async def test_chain_continues_after_a_trim_snapshot_kill_and_restore(
    cluster: ProcessCluster, restored: ProcessCluster, leader: str, behind: str, tmp_path: Path
) -> None:
    await cluster.leader()
    async with AsyncClient(cluster.urls) as client:
        await client.transfer_leadership(leader)
        await client.create_stream("large")
        async with kafka(("127.0.0.1", cluster.http[leader])) as end:
            await level_6.commit_large(end, await level_6.write_large(end, "large"))
        cluster.kill(behind)
        for stream in ("idle", "trimmed"):
            await client.create_stream(stream, {"cleanup.policy": "compact"})
            for value in ("old", "new"):
                await client.produce(stream, value, key="k")
            await client.alter_stream(stream, {"max.compaction.lag.ms": 1})
        for name in (leader, "n3"):
            await until(partial(has_rewritten_ends, cluster.data_of(name), 3))
        await client.trim("trimmed", 2)
        for _ in range(24):
            await client.produce("filler", os.urandom(256 << 10), create=True)
    await succeed("backup", "create", tmp_path / "backups", "--server", cluster.url(leader))
    cluster.start(behind)
    await cluster.leader()
    assert "fetched a snapshot" in cluster.log_of(behind)
    cluster.kill(leader)
    cluster.start(leader)
    await check_chains_continue(cluster)

    target = f"--data={restored.data_of('n1')}", f"--cluster=n1=127.0.0.1:{restored.raft['n1']}"
    await succeed("backup", "restore", tmp_path / "backups", "--id=n1", *target)
    restored.start()
    await check_chains_continue(restored)
