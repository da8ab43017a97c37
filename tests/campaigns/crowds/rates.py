"""The rates of large reads, large appends and replication, alternating with another build."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, closing
from statistics import median
from typing import NamedTuple

from benchmarks.tools.processes import cpu_s_of

from .behaviours import WAYS
from .client import Client
from .nodes import Nodes, count_for
from .readers import Reader
from .writers import FrameWriter

REPLICATION = "replication"
RATE_RATIO_MIN = 0.95
RAW_RATE_RATIO_MIN = 0.65
RAW_READERS = ("pages", "batches", "patterns", "searches", "frames", "backups")
"""The ways with responses of 4 MB, which the kernel took at once from builds before 0.16.0."""
_SETTLE_S = 0.3
"""Time after a turn in which the nodes finish its work, so that the next turn does not share it."""


class Turn(NamedTuple):
    mb_per_s: float
    cpu_ms_per_mb: float


async def _turn(
    nodes: Nodes, way: type[Client], numbers: Iterator[int], options: argparse.Namespace
) -> Turn:
    async def repeat() -> int:
        size = 0
        while time.monotonic() < began + options.seconds:
            with closing(way(nodes, next(numbers))) as client:
                await client.run()
            size += client.moved_bytes
        return size

    pids = [process.pid for process in nodes.cluster.processes.values()]
    cpu_s, began = cpu_s_of(pids), time.monotonic()
    mb = sum(await asyncio.gather(*(repeat() for _ in range(options.clients)))) / 1e6
    took_s = time.monotonic() - began
    await asyncio.sleep(_SETTLE_S)
    nodes.watchdog.check()
    return Turn(mb / took_s, 1000 * (cpu_s_of(pids) - cpu_s) / mb)


async def _medians(
    builds: Sequence[Nodes], way: type[Client], numbers: Iterator[int], options: argparse.Namespace
) -> list[Turn]:
    """Return each build's medians. The builds alternate in going first."""
    turns: dict[Nodes, list[Turn]] = {nodes: [] for nodes in builds}
    for nodes in builds:
        await _turn(nodes, way, numbers, options)  # to warm up
    for number in range(options.turns):
        for nodes in reversed(builds) if number % 2 else builds:
            turns[nodes].append(await _turn(nodes, way, numbers, options))
    return [Turn(*map(median, zip(*each, strict=True))) for each in turns.values()]


def _client_of(way: str) -> type[Client]:
    return FrameWriter if way == REPLICATION else WAYS[way]


def _node_count(way: str) -> int:
    return 3 if way == REPLICATION else count_for([WAYS[way].role])


async def run(options: argparse.Namespace) -> AsyncIterator[tuple[str, list[str]]]:
    yield f"{'':<20}   MB/s  other  ratio   CPU ms/MB  other  ratio", []
    numbers, by_count = itertools.count(), sorted(options.ways, key=_node_count)
    for security in options.security:
        for count, (*ways,) in itertools.groupby(by_count, _node_count):
            size = {"count": count, "tls": security == "tls", "mib": options.mib}
            has_readers = any(issubclass(_client_of(way), Reader) for way in ways)
            async with AsyncExitStack() as stack:
                builds = [
                    await stack.enter_async_context(Nodes.running(cute, **size))
                    for cute in (options.cute, options.against)
                ]
                for nodes in builds:
                    await nodes.create_streams(sources=4 if has_readers else 0, batches=4)
                for way in ways:
                    ours, theirs = await _medians(builds, _client_of(way), numbers, options)
                    ratio = ours.mb_per_s / theirs.mb_per_s
                    line = (
                        f"{security:<5} {way:<14} {ours.mb_per_s:>6.1f} {theirs.mb_per_s:>6.1f}"
                        f" {ratio:>6.2f} {ours.cpu_ms_per_mb:>11.2f} {theirs.cpu_ms_per_mb:>6.2f}"
                        f" {ours.cpu_ms_per_mb / theirs.cpu_ms_per_mb:>6.2f}"
                    )
                    ratio_min = RAW_RATE_RATIO_MIN if way in RAW_READERS else RATE_RATIO_MIN
                    fault = f"the rate is below {ratio_min} of the other build's"
                    yield line, [fault] if ratio < ratio_min else []
