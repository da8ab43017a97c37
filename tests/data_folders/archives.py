"""Archives that the releases wrote with `cute backup follow`.

`archive-VERSION.tar.xz` is a location with a backup of an empty cluster, the archive, and a backup
at its end. `archive-VERSION.json` has two times, each with the node's reported contents at that
time. `archive-VERSION-node.tar.xz` is the folder of that node, with what it held at the end beside
it.

`make record-release` generates them with the release's code. Never regenerate them: every later
build replays them, which shows that apply has not changed for that release's feature levels.
"""

from __future__ import annotations

import asyncio
import signal
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster
from support.archives import following, until_archived
from support.command import cute
from support.data_folders import commit
from support.kafka import kafka
from support.releases import (
    versions,
)

from . import backups, busy, level_6, level_8

VERSIONS: Final = versions(since="0.4.0")


async def facts(client: AsyncClient) -> dict[str, Any]:
    """Return the node's reported contents, without the system streams."""
    jobs = [each.offset for each in await client.jobs("queue", "workers")]
    tokens = [each.name for each in await client.tokens()]
    return await backups.facts(client) | {"jobs": jobs, "tokens": tokens}


async def fill(client: AsyncClient, node: ProcessCluster) -> None:
    await client.create_stream("orders", {"compression.type": "zstd"})
    await client.create_stream("vault", {"cleanup.policy": "compact", "max.compaction.lag.ms": 500})
    for name in ("invoices", "large", "queue"):
        await client.create_stream(name)
    await client.create_stream("split", partitions=2)
    await client.create_index("orders", "by-user", "header:user")
    await client.create_token("till", "write")
    await level_6.fill(client)
    async with kafka(("127.0.0.1", node.http["n1"])) as end:
        await level_6.commit_large(end, await level_6.write_large(end, "large"))


async def change(client: AsyncClient, first: int) -> None:
    await busy.write(client, first)
    for number in (first, first, first + 1):
        await client.produce("vault", Record(b"secret", b"k%d" % number))
    await client.produce("queue", Record(b"in 2100", headers={"cute-not-before": "4102444800000"}))
    await client.produce("queue", "now", idempotency_key=f"job-{first}")
    async with client.work("queue", group="workers") as worker, await anext(worker):
        pass
    await level_8.mark_letters(client)
    await client.trim("orders", first // 2)
    await client.alter_stream("split", {"retention.bytes": 10**9 + first})
    await asyncio.sleep(3)  # `vault` is sealed and compacted


async def record(node: ProcessCluster, kept: Path, variables: dict[str, str]) -> list[Any]:
    """Write while `follow` runs with these variables;
    return two times with the contents at each."""
    said = []
    async with AsyncClient(node.urls) as client:
        with following(kept, node.folder / "follow.log", variables, "--every=1s"):
            while (await client.cluster()).archived_at is None:
                await asyncio.sleep(0.1)
            await fill(client, node)
            for first in (0, 10):
                await change(client, first)
                await client.commit_offset("marker", "orders", first)
                said.append([int((time.time() - backups.AGE_S) * 1000), await facts(client)])
            await client.revoke_token("till")
            assert (await cute("backup", "create", str(kept), **variables)).code == 0
            await until_archived(kept, client)
    return said


async def make(scratch: Path, version: str) -> tuple[Path, list[Any]]:
    """Write a location, and commit its node's folder; return the location and its contents."""
    kept, node = scratch / "kept", ProcessCluster(scratch, 1, ("--compaction-period=100ms",))
    earlier = backups.two_years_ago(version, scratch / "build")
    node.sites["n1"] = replace(node.sites["n1"], prefix=earlier)
    variables = {"CUTE_SERVER": node.urls[0], "PYTHONPATH": str(scratch / "build")}
    assert version in (await cute("--version", **variables)).stdout.decode()
    node.start()
    try:
        await node.leader()
        said = await record(node, kept, variables)
        async with AsyncClient(node.urls) as client:
            at_end = await facts(client)
        node.signal(signal.SIGTERM)
        node.processes["n1"].wait(60)
    finally:
        node.stop()
    commit(f"archive-{version}-node", node.data_of("n1"), at_end)
    return kept, said
