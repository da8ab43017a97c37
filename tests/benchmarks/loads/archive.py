"""The cost of `cute backup follow`, and the speed of a restore from its archive."""

from __future__ import annotations

import asyncio
import os
import resource
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.tools.calls import send
from benchmarks.tools.processes import anonymous_mib, cpu_s, cpu_s_of
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.archives import following, until_archived
from support.command import cute

STREAM = "archived"
WRITERS = 16
SLOWDOWN_MAX = 0.25
REPLAY_FACTOR_MIN = 5
GROWTH_MIB_MAX = 32


async def archive(
    trial: Trial, rounds: int = 5, mib: int = 256, appends: int = 20_000, memory_mib: int = 2048
) -> None:
    """Compare append throughput with and without the archiver, and time a restore from the archive.

    Fails if archiving lowers the throughput by more than 25 %, or if replaying the archive is not
    at least five times as fast as the appends were. Replay time excludes restoring the empty base
    backup. Then `memory_mib` MiB are appended: after the first eighth, the archiver's peak memory
    may grow by at most 32 MiB.
    """
    async with ProcessCluster.running(trial.folder) as cluster, AsyncClient(cluster.urls) as log:
        loads = {
            "batches of 10 KB records": partial(send, log, STREAM, mib, 10_000),
            "single appends of 200 B": partial(_single_appends, log, appends),
        }
        for name, load in loads.items():
            for number in range(rounds):
                for is_archived in (True, False) if number % 2 else (False, True):
                    await log.create_stream(STREAM)
                    await (_archived if is_archived else _plain)(trial, name, cluster, log, load)
                    await log.delete_stream(STREAM)
            _judge(trial, name)
        await log.create_stream(STREAM, {"retention.bytes": 256 << 20})
        async with _archiver(trial.folder / "backups", cluster, log) as pid:
            sizes = []
            for part in (memory_mib // 8, memory_mib - memory_mib // 8):
                sending, peak = asyncio.create_task(send(log, STREAM, part, 10_000)), 0.0
                while not sending.done():
                    peak = max(peak, anonymous_mib(pid))
                    await asyncio.wait([sending], timeout=0.05)
                sending.result()
                sizes.append(peak)
        trial.note("archiver's peak memory, MiB", {"first eighth": sizes[0], "rest": sizes[1]})
        trial.expect(sizes[1] - sizes[0] <= GROWTH_MIB_MAX, "the archiver's memory grows")


async def _single_appends(log: AsyncClient, count: int) -> None:
    async def write() -> None:
        for _ in range(count // WRITERS):
            await log.produce(STREAM, os.urandom(200))

    await asyncio.gather(*(write() for _ in range(WRITERS)))


async def _measured(load: Callable[[], Awaitable[object]], pids: list[int]) -> dict[str, float]:
    """Return the load's duration, and the CPU seconds of this process and of `pids`."""
    began, used = time.monotonic(), cpu_s_of([os.getpid(), *pids])
    await load()
    return {"s": time.monotonic() - began, "CPU s": cpu_s_of([os.getpid(), *pids]) - used}


async def _plain(
    trial: Trial, name: str, cluster: ProcessCluster, _: AsyncClient, load: Callable
) -> None:
    trial.note(name, await _measured(load, [each.pid for each in cluster.processes.values()]))


async def _archived(
    trial: Trial, name: str, cluster: ProcessCluster, log: AsyncClient, load: Callable
) -> None:
    location = trial.folder / "backups"
    async with _archiver(location, cluster, log) as pid:
        pids = [pid, *(each.pid for each in cluster.processes.values())]
        figures = await _measured(load, pids)
        used = cpu_s(pid)
        await until_archived(location, log)
        figures["CPU s"] += cpu_s(pid) - used
        trial.note(f"{name}, archived", figures)
        trial.expect(len([*location.glob("backups/*")]) == 1, f"{name}: the archive has a gap")
        whole, alone = await _restore(location), await _restore(location, "--no-archive")
        trial.note(f"{name}, replayed", {key: max(0.001, whole[key] - alone[key]) for key in whole})


@asynccontextmanager
async def _archiver(
    location: Path, cluster: ProcessCluster, log: AsyncClient
) -> AsyncIterator[int]:
    """Archive to a new location, which is removed afterwards; yield the archiver's process id."""
    variables = {"CUTE_SERVER": ",".join(cluster.urls)}
    with following(location, cluster.folder / "follow.log", variables, "--every=1s") as process:
        await until_archived(location, log)
        yield process.pid
    shutil.rmtree(location)


async def _restore(location: Path, *options: str) -> dict[str, float]:
    def children_cpu_s() -> float:
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    data = location.parent / "restored"
    target = ("--data", str(data), "--id=n1", "--cluster=n1=127.0.0.1:1")
    began, used = time.monotonic(), children_cpu_s()
    done = await cute("backup", "restore", str(location), *target, *options)
    figures = {"s": time.monotonic() - began, "CPU s": children_cpu_s() - used}
    if done.code:
        raise RuntimeError(f"cute backup restore failed: {done.stderr}")
    shutil.rmtree(data)
    return figures


def _judge(trial: Trial, name: str) -> None:
    ratios = {}
    for kind in ("archived", "replayed"):
        trial.compare(f"{name}, {kind}", name)
        pairs = zip(trial.rounds[name]["s"], trial.rounds[f"{name}, {kind}"]["s"], strict=True)
        ratios[kind] = median(plain / other for plain, other in pairs)
    trial.expect(
        ratios["archived"] >= 1 - SLOWDOWN_MAX, f"{name}: archiving slows appends too much"
    )
    trial.expect(ratios["replayed"] >= REPLAY_FACTOR_MIN, f"{name}: replay is too slow")
