"""Benchmarks that move gigabytes: appends, catch-up, backups and compaction."""

from __future__ import annotations

import asyncio
import json
import os
import random
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import xxhash

from benchmarks.tools.calls import PROBE, fill, paced, probe, send
from benchmarks.tools.processes import MIB, rss_mib
from benchmarks.tools.systems import CuteSystem, cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record
from support.command import CUTE

STREAM = "much"
GROUP = "billing"
WARM_MIB = 64
GROWTH_MIB_MAX = 60
SETTLED_S = 8.0


async def memory(trial: Trial, mib: int = 1024, record_bytes: int = 1000) -> None:
    """Measure each node's RSS after appending 64 MiB and again at the end.

    Fails if any grows by more than 60 MiB.
    """
    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        leader = await cluster.leader()
        await log.create_stream(STREAM)
        await send(log, STREAM, WARM_MIB, record_bytes)
        before = [*map(rss_mib, cluster.pids)]
        trial.note("appended, MB/s", await send(log, STREAM, mib - WARM_MIB, record_bytes))
        for (name, node), warm in zip(cluster.nodes.items(), before, strict=True):
            end = rss_mib(node.process.pid)
            role = "leader" if node is leader else "follower"
            trial.note(role, {"MiB when warm": warm, "at the end": end})
            trial.expect(end - warm <= GROWTH_MIB_MAX, f"{name} grew by {end - warm:.0f} MiB")


async def catchup(
    trial: Trial,
    mib: int = 2048,
    record_bytes: int = 10_000,
    rate: float = 200.0,
    quiet_s: int = 15,
) -> None:
    """Measure how long a follower that missed `mib` MiB takes to catch up after a restart.

    The time runs from its start until it is ready, including verification. Meanwhile 1 KB appends
    run at a fixed rate, and their latency and the leader's memory are measured.
    """
    async with cute_cluster(trial.folder) as cluster:
        leader, away = await cluster.leader(), await cluster.follower()
        async with AsyncClient([leader.place.http]) as log:
            await log.create_stream(STREAM)
            await cluster.kill(away)
            await send(log, STREAM, mib, record_bytes)
            async with paced(trial, {"appends": (await probe(log), rate)}, quiet_s):
                held = [rss_mib(leader.process.pid)]
                starting = asyncio.create_task(cluster.until_back(away.place.id))
                while not starting.done():
                    await asyncio.wait([starting], timeout=0.05)
                    held.append(rss_mib(leader.process.pid))
    seconds = starting.result()
    trial.note("catching up", {"s": seconds, "MB/s": mib * MIB / seconds / 1e6})
    trial.note("the leader's memory", {"MiB before": held[0], "at most": max(held)})


async def backup(
    trial: Trial,
    mib: int = 5120,
    record_bytes: int = 10_000,
    rate: float = 200.0,
    quiet_s: int = 15,
) -> None:
    """Time a backup under load, then destroy the cluster and time its restore.

    The load is 1 KB appends at a fixed rate, which a second, incremental backup picks up. Every
    node of the restored cluster must serve the same bytes as the old cluster, and a consumer group
    must keep its offset.
    """
    place = str(trial.folder / "backups")
    async with cute_cluster(trial.folder) as cluster:

        async def back_up(name: str) -> None:
            made, seconds = await _cute("create", place, "--server", ",".join(cluster.servers))
            sent = made["sent_bytes"]
            trial.note(name, {"MiB": sent / MIB, "s": seconds, "MB/s": sent / seconds / 1e6})

        async with AsyncClient(cluster.servers) as log:
            await log.create_stream(STREAM)
            trial.note("appended, MB/s", await send(log, STREAM, mib, record_bytes))
            await log.commit_offset(GROUP, STREAM, mib)
            async with paced(trial, {"appends": (await probe(log), rate)}, quiet_s):
                await back_up("first backup")
        await back_up("second backup")
        before = await _contents(cluster.servers[0])
        await cluster.kill_all()
        first, *_ = nodes = [node.place for node in cluster.nodes.values()]
        for node in nodes:
            shutil.rmtree(node.data)
        members = ",".join(f"{node.id}={node.raft}" for node in nodes)
        words = ("--data", first.data, "--id", first.id, "--cluster", members)
        trial.note("restoring the first node, s", (await _cute("restore", place, *words))[1])
        seconds = await asyncio.gather(*map(cluster.until_back, cluster.nodes))
        trial.note("until all three have it, s", max(seconds))
        for url in cluster.servers:
            trial.expect(await _contents(url) == before, f"{url} has other contents")


async def _cute(*words: str) -> tuple[dict[str, Any], float]:
    """Run `cute backup …`; return its output and its duration in seconds."""
    began = time.monotonic()
    process = await asyncio.create_subprocess_exec(*CUTE, "backup", *words, "--json", stdout=-1)
    stdout, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"cute backup {words[0]} failed")
    return json.loads(stdout), time.monotonic() - began


async def _contents(url: str) -> list[object]:
    """Return a node's contents: the group's offset, and the streams' digests."""
    async with AsyncClient([url]) as log:
        offset = await log.committed_offset(GROUP, STREAM)
    return [offset, await _digest_of(url, STREAM), await _digest_of(url, PROBE)]


async def _digest_of(url: str, stream: str) -> str:
    digest, offset = xxhash.xxh3_128(), 0
    headers = {"Accept": "application/vnd.cute.batch"}
    async with aiohttp.ClientSession(url, headers=headers, raise_for_status=True) as session:
        while True:
            query = {"offset": offset, "limit": 10_000, "consistency": "linearizable"}
            async with session.get(f"/v1/streams/{stream}/records", params=query) as answer:
                digest.update(await answer.read())
                offset = int(answer.headers["Cute-Next-Offset"])
                if offset == int(answer.headers["Cute-High-Watermark"]):
                    return digest.hexdigest()


async def compaction(
    trial: Trial,
    records: int = 5_000_000,
    keys: int = 100_000,
    segment: str = "64MiB",
    pace: str = "32MiB",
    rate: float = 100.0,
    quiet_s: int = 15,
) -> None:
    """Time the compaction of a stream of 100-byte records with few distinct keys, under load.

    Until the files of all nodes have shrunk, 1 KB appends run at a fixed rate. At a quarter of that
    rate, a follower serves reads of ten records at random offsets.
    """
    os.environ.update(CUTE_COMPACTION_BYTES_PER_S=pace, CUTE_COMPACTION_PERIOD="500ms")
    picked = random.Random(0)

    def record(number: int) -> Record:
        return Record(b"%091d" % number, key=b"k%08d" % picked.randrange(keys))

    async with (
        cute_cluster(trial.folder) as cluster,
        AsyncClient([(await cluster.leader()).place.http]) as log,
        AsyncClient([(await cluster.follower()).place.http]) as reader,
    ):
        await log.create_stream(STREAM, {"segment.bytes": segment})
        trial.note("appended, records/s", await fill(log, STREAM, range(records), record))
        calls = {
            "appends": (await probe(log), rate),
            "reads": (lambda: reader.read(STREAM, random.randrange(records), limit=10), rate / 4),
        }
        async with paced(trial, calls, quiet_s):
            before, began = _stored_bytes(cluster)[0], time.monotonic()
            changes = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.1"}
            await log.alter_stream(STREAM, changes)
            seconds = await _until_settled(cluster, before) - began
        sizes = {"MiB before": before / MIB, "after": _stored_bytes(cluster)[0] / MIB}
        trial.note("a node's segments", sizes | {"s": seconds, "MB/s": before / seconds / 1e6})


def _stored_bytes(cluster: CuteSystem) -> list[int]:
    """Return the size of the first stream's segments on each node."""
    sizes = []
    for node in cluster.nodes.values():
        sizes.append(0)
        for store in Path(node.place.data, "streams", f"{1:010d}").glob("*.log*"):
            with suppress(FileNotFoundError):
                sizes[-1] += store.stat().st_size
    return sizes


async def _until_settled(cluster: CuteSystem, before: int) -> float:
    """Wait until the nodes' segment files are equal in size, under half of `before`, and stable.

    Return the monotonic time of their last change.
    """
    seen, since = _stored_bytes(cluster), time.monotonic()
    while not (min(seen) == max(seen) < before // 2 and time.monotonic() - since > SETTLED_S):
        await asyncio.sleep(0.2)
        if (now := _stored_bytes(cluster)) != seen:
            seen, since = now, time.monotonic()
    return since
