"""The time that a reader needs for 4 MB, beside readers that have stalled in as much."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import random
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing, suppress

from .behaviours import behave, in_background
from .connection import INTERRUPTED
from .nodes import Nodes, count_for
from .readers import READERS, PageReader, Reader

DELAY_S_MAX = 5.0
_STALL_S_MAX = 5.0
"""Time for which the run waits until all have stalled; some may get no room to begin."""
_PATIENCE_S = 15.0


async def _read_s(reader: Reader) -> float:
    """Return the time that a reader takes; infinity if it does not finish."""
    began = time.monotonic()
    with closing(reader), suppress(TimeoutError):
        await asyncio.wait_for(reader.run(), _PATIENCE_S)
    return time.monotonic() - began if reader.is_done else math.inf


async def _measure(
    nodes: Nodes, way: type[Reader], count: int, numbers: Iterator[int]
) -> tuple[int, float, float]:
    """Return how many stalled in a response, and the times of another reader and of a JSON page."""
    with ExitStack() as stack:
        crowd = [way(nodes, next(numbers), INTERRUPTED) for _ in range(count)]
        for reader in crowd:
            stack.enter_context(closing(reader))
        stalling = [behave(reader, "stalled", random.Random(0)) for reader in crowd]
        async with in_background([*stalling, nodes.watch()]) as tasks:
            await asyncio.wait(tasks[:count], timeout=_STALL_S_MAX)
            await asyncio.sleep(1)  # the node fills their sockets
            stalled = sum(task.done() for task in tasks)
            same_s = await _read_s(way(nodes, next(numbers)))
            return stalled, same_s, await _read_s(PageReader(nodes, next(numbers)))


async def run(options: argparse.Namespace) -> AsyncIterator[tuple[str, list[str]]]:
    yield f"{'':<20} stalled  same way, s  JSON page, s", []
    numbers = itertools.count()
    size = {"count": count_for(READERS[way].role for way in options.ways), "mib": options.mib}
    for security in options.security:
        async with Nodes.running(options.cute, tls=security == "tls", **size) as nodes:
            await nodes.create_streams()
            for way in options.ways:
                stalled, *times = await _measure(nodes, READERS[way], options.clients, numbers)
                shown = [
                    f"{each:.2f}" if each < math.inf else f"> {_PATIENCE_S:g}" for each in times
                ]
                is_late = max(times) > DELAY_S_MAX
                yield (
                    f"{security:<5} {way:<14} {stalled:>7} {shown[0]:>12} {shown[1]:>13}",
                    [f"a reader needed more than {DELAY_S_MAX:g} s"] if is_late else [],
                )
