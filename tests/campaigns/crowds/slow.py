"""The rate of readers on links of 2 Mbit/s, and how many are throttled, beside another build."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import NamedTuple

from cute_logger import ClusterUnreachable, Throttled
from cute_logger.testing.cluster import HOST

from .behaviours import in_background
from .connection import FAST, SLOW
from .nodes import Nodes, count_for
from .readers import READERS, Reader
from .records import Tally
from .relay import relay

READ_ITER = "read_iter"
RATE_RATIO_MIN = 0.9


class Result(NamedTuple):
    mb_per_s: float
    refused: int
    """The number of readers that were refused at least once; with `read_iter`, that raised."""
    timed_out: int = 0
    """The number of readers whose `read_iter` raised ClusterUnreachable."""

    def __str__(self) -> str:
        return f"{self.mb_per_s:>6.2f} {self.refused:>7} {self.timed_out:>9}"


async def _raw(nodes: Nodes, way: type[Reader], options: argparse.Namespace) -> Result:
    readers: list[list[Reader]] = [[] for _ in range(options.clients)]

    async def repeat(passes: list[Reader], numbers: Iterator[int]) -> None:
        for number in numbers:
            with closing(way(nodes, number, SLOW)) as reader:
                passes.append(reader)
                await reader.run()

    numbers = itertools.count()
    async with in_background([nodes.watch(), *(repeat(each, numbers) for each in readers)]):
        await asyncio.sleep(options.seconds)
    size = sum(reader.moved_bytes for passes in readers for reader in passes)
    refused = sum(any(reader.events["refusals"] for reader in passes) for passes in readers)
    return Result(size / options.seconds / 1e6, refused)


async def _read_iter(nodes: Nodes, listener: socket.socket, options: argparse.Namespace) -> Result:
    """Read with a Python client for each reader, which begins again after an error."""
    tallies, throttled, timed_out = [], set(), set()
    url = nodes.cluster.url(nodes.leader).rpartition(":")[0] + f":{listener.getsockname()[1]}"

    async def repeat(number: int) -> None:
        source = nodes.sources[number % len(nodes.sources)]
        async with nodes.client(url) as log:
            while True:
                tallies.append(tally := Tally(source))
                try:
                    async for record in log.read_iter(source.name):
                        tally.feed(record.value)
                except Throttled:
                    throttled.add(number)
                except ClusterUnreachable:
                    timed_out.add(number)
                else:
                    assert tally.is_complete

    relaying = relay(listener, nodes.cluster.http[nodes.leader], SLOW)
    readers = map(repeat, range(options.clients))
    async with in_background([nodes.watch(), relaying]), in_background(readers):
        await asyncio.sleep(options.seconds)
    size = sum(tally.received_bytes for tally in tallies)
    return Result(size / options.seconds / 1e6, len(throttled), len(timed_out))


async def _measure(cute: str | None, way: str, tls: bool, options: argparse.Namespace) -> Result:
    with socket.create_server((HOST, 0), backlog=1024) as listener:
        settings, count = [], 1
        if way == READ_ITER:  # a client must not discover the way around its link
            url = f"{'https' if tls else 'http'}://{HOST}:{listener.getsockname()[1]}"
            settings.append(f"--http-advertise={url}")
        else:
            count = count_for([READERS[way].role])
        async with Nodes.running(cute, *settings, count=count, tls=tls, mib=options.mib) as nodes:
            if way != READ_ITER:
                await nodes.create_streams()
                return await _raw(nodes, READERS[way], options)
            async with in_background([relay(listener, nodes.cluster.http[nodes.leader], FAST)]):
                await nodes.create_streams()
            return await _read_iter(nodes, listener, options)


def _faults(way: str, ours: Result, theirs: Result) -> Iterator[str]:
    if ours.mb_per_s < RATE_RATIO_MIN * theirs.mb_per_s:
        yield f"the rate is below {RATE_RATIO_MIN} of the other build's"
    if way == READ_ITER and ours.refused >= max(1, theirs.refused):
        yield "no fewer readers raised Throttled than with the other build"


async def run(options: argparse.Namespace) -> AsyncIterator[tuple[str, list[str]]]:
    columns = "  MB/s refused timed out"
    yield f"{'':<20} {columns}" + (f" | other: {columns}  ratio" if options.against else ""), []
    for security, way in itertools.product(options.security, options.ways):
        ours = await _measure(options.cute, way, security == "tls", options)
        line = f"{security:<5} {way:<14} {ours}"
        if not options.against:
            yield line, []
            continue
        theirs = await _measure(options.against, way, security == "tls", options)
        ratio = f"{ours.mb_per_s / theirs.mb_per_s:.2f}" if theirs.mb_per_s else ""
        line += f" |        {theirs} {ratio:>6}"
        yield line, [*_faults(way, ours, theirs)]
