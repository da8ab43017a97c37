"""Resource use and latency with tens of thousands of active streams on one node."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from benchmarks.tools.calls import latencies, timed
from benchmarks.tools.processes import anonymous_mib, cpu_s
from benchmarks.tools.systems import cute_cluster, metrics_of
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record

WRITERS = 64
PROBED = "probed"
PROBED_RECORDS = 40_000
"""Records of 1 KB in the stream `PROBED`: more than the batch cache holds."""


async def streams(
    trial: Trial, count: int = 20_000, record_bytes: int = 5_000, idle_s: float = 10.0
) -> None:
    """Measure one node's resource use with `count` streams, each of which gets two appends.

    Another stream is searched and read from disk throughout, until a checkpoint covers the appends.
    Memory is the growth of anonymous memory after the caches were filled. Limits: fewer than 1,000
    open files, 15 KB per stream, 5 % of a core when idle, 10 s for a restart, and 0.5 s for a read
    or a search.
    """
    names = [f"chat-{number}" for number in range(count)]
    value = os.urandom(record_bytes)
    async with cute_cluster(trial.folder, 1) as cluster:
        node = await cluster.leader()
        pid = node.process.pid
        async with AsyncClient(cluster.servers, timeout=300) as log:
            await _fill_probed(log)
            create = partial(
                log.create_stream, config={"retention.ms": "7d", "delete.idle.ms": "1h"}
            )
            empty_mib = anonymous_mib(pid)
            trial.note("streams created a second", await _each(names, create))
            taken: dict[str, list[float]] = {"search": [], "read": []}
            files: list[int] = []
            probing = asyncio.create_task(_probe(log, taken, pid, files))
            for _ in range(2):
                rate = await _each(names, lambda name: log.produce(name, value))
                trial.note("appends a second", rate)
            # The checkpoint in progress may be older than the last append; a deletion hastens one.
            for _ in range(2):
                before = (await metrics_of(node))["cute_checkpoints_total"]
                await log.create_stream("hasten")
                await log.delete_stream("hasten")
                while (metrics := await metrics_of(node))["cute_checkpoints_total"] == before:
                    assert not probing.done(), probing.result()
                    await asyncio.sleep(1)
                trial.note("checkpoint, s", metrics["cute_checkpoint_seconds"])
            probing.cancel()
            for name, seconds in taken.items():
                trial.note(name, latencies(seconds))
                trial.expect(max(seconds) <= 0.5, f"a {name} took more than 0.5 s")
            _bounded(trial, "open files, at most", max(files), 999)
            _bounded(trial, "idle, % of a core", await _idle_share(pid, idle_s), 5)
            grown_kb = (anonymous_mib(pid) - empty_mib) * 2**20 / 1000
            _bounded(trial, "memory for each stream, KB", grown_kb / count, 15)
            await _follow(trial, log, names)
        for how in (signal.SIGKILL, signal.SIGTERM):
            await cluster.kill(cluster.nodes[node.place.id], how)
            ready_s = await cluster.until_back(node.place.id)
            _bounded(trial, f"ready after {how.name}, s", ready_s, 10)
            trial.note("CPU time of that start, s", cpu_s(cluster.pids[0]))
        share = await _idle_share(cluster.pids[0], idle_s)
        _bounded(trial, "idle while the scrub reads all streams, % of a core", share, 5)


async def _idle_share(pid: int, seconds: float) -> float:
    """Let the process settle for `seconds`, then return its CPU percentage over as long again."""
    await asyncio.sleep(seconds)
    before = cpu_s(pid)
    await asyncio.sleep(seconds)
    return 100 * (cpu_s(pid) - before) / seconds


def _bounded(trial: Trial, row: str, figure: float, most: float) -> None:
    trial.note(row, figure)
    trial.expect(figure <= most, f"{row}: expected at most {most}, got {figure:.1f}")


async def _each(names: Iterable[str], call: Callable[[str], Awaitable[object]]) -> float:
    """Make the call for each name, `WRITERS` at a time; return the calls per second."""
    waiting, began = list(names), time.monotonic()
    left = iter(waiting)

    async def work() -> None:
        for name in left:
            await call(name)

    await asyncio.gather(*(work() for _ in range(WRITERS)))
    return len(waiting) / (time.monotonic() - began)


async def _fill_probed(log: AsyncClient) -> None:
    await log.create_stream(PROBED)
    await log.create_index(PROBED, "key", on="key")
    for first in range(0, PROBED_RECORDS, 100):
        keys = range(first, first + 100)
        await log.produce(PROBED, [Record(bytes(1000), key=b"%d" % key) for key in keys])


async def _probe(
    log: AsyncClient, taken: dict[str, list[float]], pid: int, files: list[int]
) -> None:
    """Search, read and count the node's open files twenty times a second, until cancelled."""
    number = 0
    while True:
        number = (number + 7_919) % PROBED_RECORDS
        began = time.monotonic()
        assert [each async for each in log.search(PROBED, "key", eq=str(number // 2))]
        searched = time.monotonic()
        assert await log.read(PROBED, number, limit=1)
        taken["search"].append(searched - began)
        taken["read"].append(time.monotonic() - searched)
        files.append(len(os.listdir(f"/proc/{pid}/fd")))
        await asyncio.sleep(0.05)


async def _follow(trial: Trial, log: AsyncClient, names: list[str]) -> None:
    """Time the first page of a pattern that matches all streams, and delivery to a subscriber."""
    for order in ("asc", "desc"):
        began = time.monotonic()
        page = await log.read_log_page("chat-*", order=order, limit=100)
        trial.note(f"first page of the pattern, {order}, ms", 1000 * (time.monotonic() - began))
    tail = log.tail_log("chat-*", page.index)

    async def append_and_receive() -> None:
        await log.produce(names[0], b"x")
        await anext(tail)

    trial.note("from an append to a tail of the pattern", await timed(append_and_receive, 200))
    await tail.aclose()
