"""A benchmark of append latency with and without a learner at a distant second site."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from benchmarks.tools.calls import latencies
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from cute_logger.replication.config import Limits
from support.two_sites import FAR, FIRST, TwoSites, two_sites

RATE = 100
"""Appends per second."""
WITHOUT, WITH, CATCHING_UP = "no learner", "a learner follows", "it catches up after a cut"
RATIO_MAX = 1.2


async def far_learner(
    trial: Trial,
    round_trip_ms: float = 200.0,
    mb_per_s: float = 10.0,
    seconds: float = 15.0,
    rounds: int = 7,
) -> None:
    """Compare append latency with no learner, with a distant one, and while that one catches up.

    Latency is timed from each append's scheduled start. Hosts are network namespaces, and the link
    between the sites delays each packet. The learner keeps its data in memory, and it and the link
    run at idle priority, so that they compete with the voters as little as a separate machine
    would. Before the catch-up, the link is cut for a third of `seconds`. Needs root.
    """
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        async with two_sites(trial.folder, round_trip_ms / 1000) as sites:
            cluster, far = sites.cluster, sites.cluster.sites[FAR]
            prefix = (*far.prefix, "chrt", "--idle", "0")
            cluster.sites[FAR] = replace(far, data=Path(memory), prefix=prefix)
            assert sites.network is not None
            sites.network.let_line_yield()
            async with AsyncClient([cluster.url(name) for name in FIRST]) as log:
                for _ in range(rounds):
                    await _round(trial, sites, log, int(mb_per_s * 1e6 / RATE), seconds)
    for row in (WITH, CATCHING_UP):
        trial.compare(row, WITHOUT)
    p99s = zip(trial.rounds[WITH]["p99"], trial.rounds[WITHOUT]["p99"], strict=True)
    ratio = sorted(ours / theirs for ours, theirs in p99s)[rounds // 2]
    trial.expect(rounds < 3 or ratio <= RATIO_MAX, f"p99 with a learner is {ratio:.2f} times")


async def _round(
    trial: Trial, sites: TwoSites, log: AsyncClient, size: int, seconds: float
) -> None:
    cluster, value = sites.cluster, os.urandom(size)

    async def turn(row: str | None, seconds: float) -> None:
        leader, taken = (await log.cluster()).leader or "", []
        spent_s = await sites.metric(leader, "process_cpu_seconds_total") or 0.0

        async def append(due: float) -> None:
            await log.produce("load", value)
            taken.append(time.monotonic() - due)

        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number in range(int(seconds * RATE)):
                await asyncio.sleep(began + number / RATE - time.monotonic())
                group.create_task(append(began + number / RATE))
        behind_s = await sites.metric(leader, "cute_follower_behind_seconds", peer=FAR)
        spent_s = (await sites.metric(leader, "process_cpu_seconds_total") or 0.0) - spent_s
        if row is not None:
            trial.note(row, latencies(taken) | {"leader's CPU %": 100 * spent_s / seconds})
        if row in (WITH, CATCHING_UP):
            trial.note(f"{row}: at the end", {"seconds behind": behind_s or 0.0})

    async def anew() -> None:
        # The last turn's stream leaves the disk at a checkpoint, which must not fall into this one.
        await asyncio.sleep(Limits().checkpoint_after_trim_s + 1)
        os.sync()
        await log.create_stream("load")
        await turn(None, seconds / 3)  # to warm up, also the line's congestion window

    await anew()
    await turn(WITHOUT, seconds)
    await log.delete_stream("load")
    await sites.add_learner()
    await anew()
    await turn(WITH, seconds)
    sites.cut()
    await turn(None, seconds / 3)
    sites.heal()
    await turn(CATCHING_UP, seconds)
    await log.remove_member(FAR)
    cluster.kill(FAR)
    shutil.rmtree(cluster.data_of(FAR))
    await log.delete_stream("load")
