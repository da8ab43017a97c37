"""A segment that 0.10.0 wrote, but cannot compact: the upgrade, a rollback, and older restores.

Both builds get a lower limit on a bitmap's records, except in `make test-all`.
"""

from __future__ import annotations

import asyncio
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path

from cute_logger.client import AsyncClient, Record
from cute_logger.storage.compaction.bitmap import BITMAP_RECORDS_MAX
from cute_logger.testing.cluster import ProcessCluster, Site
from support.archives import following, until_archived
from support.builds import RELEASE_0_10, command_of, variables_of
from support.command import cute, cute_here
from support.extent import extent
from support.processes import PATIENT
from support.releases import Release
from support.runbooks import Runbook
from support.waiting import DEADLINE_S, until

from .test_marked_archives import restore, restored_values

RECORDS_MAX = extent(800, BITMAP_RECORDS_MAX)
BATCHES = extent(10, 500)
LIMITS = f"""
from cute_logger.storage.compaction import bitmap, planner
bitmap.BITMAP_RECORDS_MAX = planner.BITMAP_RECORDS_MAX = {RECORDS_MAX}
"""
SEGMENT_LIMIT = f"""
from cute_logger.replication.engine import segment_limit
segment_limit.SEGMENT_RECORDS_MAX //= {BITMAP_RECORDS_MAX // RECORDS_MAX}
"""
SETTINGS = (*PATIENT, "--compaction-period=100ms", "--compaction-bytes-per-s=1GiB")
COMPACT_NOW = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1}


def with_limits(release: Release | None, folder: Path) -> tuple[str, ...]:
    """Return a command prefix for a release or this build, with the limits of this test."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(LIMITS if release else LIMITS + SEGMENT_LIMIT)
    paths = [str(folder), *(variables_of(command_of(release)).values() if release else ())]
    return "env", f"PYTHONPATH={':'.join(paths)}"


async def fill(client: AsyncClient, stream: str) -> None:
    """Create a stream with more than `RECORDS_MAX` records of one key."""
    await client.create_stream(stream)
    records = [Record(b"s", key=b"k")] * (RECORDS_MAX // BATCHES)
    for _ in range(BATCHES):
        await client.produce(stream, records)
    await client.produce(stream, "erased", key="k")


async def restart_with(nodes: ProcessCluster, build: tuple[str, ...], *names: str) -> None:
    for name in nodes.processes.keys() & names:
        nodes.signal(signal.SIGTERM, name)
        await asyncio.to_thread(nodes.processes[name].wait, DEADLINE_S)
    for name in names:
        nodes.sites[name] = replace(nodes.sites[name], prefix=build)
    nodes.start(*names)
    await nodes.leader()


async def has_only(url: str, stream: str, value: bytes) -> bool:
    async with AsyncClient(url, timeout=DEADLINE_S) as local:
        records = await local.read(stream, 0, limit=2, consistency="local")
    return [record.value for record in records] == [value]


async def test_oversized_segment_is_compacted_after_the_upgrade_and_survives_a_rollback(
    tmp_path: Path,
) -> None:
    older = with_limits(RELEASE_0_10, tmp_path / "older")
    current = with_limits(None, tmp_path / "current")
    builds = {"n1": current, "n2": current, "n3": older}
    sites = {name: Site("127.0.0.1", tmp_path, build) for name, build in builds.items()}
    nodes = ProcessCluster(tmp_path, 3, SETTINGS, sites)
    variables = {"CUTE_SERVER": ",".join(nodes.urls), **variables_of(older)}
    archive, backups = tmp_path / "archive", tmp_path / "backups"

    async def is_reported() -> bool:
        doctor = await cute_here("doctor", "--server", nodes.url("n2"))
        return "upgrade or start n3" in " ".join(doctor.stdout.decode().split())

    nodes.start()
    try:
        await nodes.leader()
        async with AsyncClient(nodes.urls, timeout=DEADLINE_S) as client:
            await client.transfer_leadership("n3")
            await fill(client, "orders")
            await client.transfer_leadership("n1")
            await fill(client, "newer")
            await client.alter_stream("orders", COMPACT_NOW)
            await until(is_reported)
            diagnosis = await Runbook("stalled-work", nodes).do(code=1)
            assert "upgrade or start n3" in " ".join(diagnosis.split())
            assert not await has_only(nodes.url("n1"), "orders", b"erased")

            # n3 is upgraded, but misses the compaction, and gets its entry after the rollback.
            await client.alter_stream("orders", {"cleanup.policy": "delete"})
            await restart_with(nodes, current, "n3")
            nodes.kill("n3")
            with following(archive, tmp_path / "log", variables, "--every=100ms"):
                await until_archived(archive, client)
                await client.alter_stream("orders", COMPACT_NOW)
                for name in ("n1", "n2"):
                    await until(partial(has_only, nodes.url(name), "orders", b"erased"))
                await until_archived(archive, client)
            assert (await cute("backup", "create", str(backups), **variables)).code == 0

            await restart_with(nodes, older, *builds)
            await until(partial(has_only, nodes.url("n3"), "orders", b"erased"))
            await client.produce("orders", "later", key="k")
            await client.alter_stream("newer", COMPACT_NOW)
            for url in nodes.urls:
                await until(partial(has_only, url, "orders", b"later"))
                await until(partial(has_only, url, "newer", b"erased"))
    finally:
        nodes.stop()

    refused = await restore(older, archive, tmp_path / "refused")
    assert refused.code == 1
    assert "cannot repeat a compaction of orders" in refused.stderr
    assert await restored_values(current, archive, tmp_path / "replayed") == ["erased"]
    assert await restored_values(older, backups, tmp_path / "restored") == ["erased"]
