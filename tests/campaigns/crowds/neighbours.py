"""The longest pause of each kind of ordinary client, beside each way's fast or stalled clients."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from functools import partial
from typing import NamedTuple

from cute_logger import CuteError
from cute_logger.common.units import KiB, MiB
from cute_logger.node.requests.budgets import default_room_bytes

from .behaviours import behave, in_background, link_for
from .client import Client
from .connection import Connection
from .loads import ENDLESS_WRITERS, LOADS, REPLAYS
from .mixed import Mixed, create_mixed
from .neighbour_clients import DEAD_LETTERS, LIVE, NEIGHBOURS, Neighbour, Surroundings
from .nodes import Nodes, count_for
from .protocols import Refused, call, get
from .records import INDEX

BEHAVIOURS = ("fast", "stalled")
PAUSE_S_MAX = 5.0
_RETRY_S = 0.25
_STALLED_SIZES = (4 * MiB, MiB, 400 * KiB)
"""Sizes that stalled readers ask for, one after another: smaller responses fill the rest."""
_STALLED_MAX = 400
_WAVE = 8
"""Number of readers that begin together. Hundreds would compete for long before any stalls."""
_WAVE_S_MAX = 3.0
_WARM_UP_S = 1.0


class Result(NamedTuple):
    pauses_s: dict[str, float]
    """The longest time without progress, by neighbour."""
    lost_attempts: int
    mb_per_s: float
    """The rate of the load."""
    held_mib: float
    """The memory that the node's budgets count when the neighbours begin."""


class Setting:
    """Nodes with the streams of the load and of the neighbours."""

    def __init__(self, nodes: Nodes, orders: Mixed, large: Mixed, photos: Mixed) -> None:
        self._nodes = nodes
        self._orders = orders
        self._large = large
        """The stream that fast clients replay."""
        self._photos = photos
        """A stream with batches of 1 MB, in which subscribers stall."""
        self._runs = itertools.count()

    @classmethod
    @asynccontextmanager
    async def running(
        cls, cute: str | None, count: int, tls: bool, mib: int
    ) -> AsyncIterator[Setting]:
        async with Nodes.running(cute, count=count, tls=tls, mib=mib) as nodes:
            streams = [
                await create_mixed(nodes, "orders", 16_000, batch_records=40, value_bytes=400),
                await create_mixed(nodes, "clicks", 16_000, batch_records=500, value_bytes=400),
                await create_mixed(nodes, "photos", 3_200, batch_records=200, value_bytes=4_500),
            ]
            async with nodes.client() as log:
                for name in LIVE, DEAD_LETTERS:
                    await log.create_stream(name)
                for name in "clicks", "photos":
                    await log.create_index(name, INDEX, "key")
            await nodes.create_streams(sources=0)
            yield cls(nodes, *streams)

    async def measure(self, way: str, behaviour: str, options: argparse.Namespace) -> Result:
        nodes, run = self._nodes, next(self._runs)
        await nodes.restart()
        port = nodes.port_for(LOADS[way].role, random.Random(0))
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(in_background([nodes.watch()]))
            log = await stack.enter_async_context(nodes.client())
            around = Surroundings(nodes, port, log, self._orders, self._large, f"run-{run}")
            letters = (await log.stream(DEAD_LETTERS)).high_watermark
            await _write_segments(port, nodes)
            load = await self._begin_load(way, behaviour, options.clients, stack)
            held_mib = await _held_bytes(port, nodes) / MiB
            before = sum(client.moved_bytes for client in load)
            pauses = [_longest_pause(each, around, options.seconds) for each in NEIGHBOURS.values()]
            pauses_s = dict(zip(NEIGHBOURS, await asyncio.gather(*pauses), strict=True))
            mb = (sum(client.moved_bytes for client in load) - before) / 1e6
            letters = (await log.stream(DEAD_LETTERS)).high_watermark - letters
        return Result(
            pauses_s, around.lost_attempts.total() + letters, mb / options.seconds, held_mib
        )

    async def _begin_load(
        self, way: str, behaviour: str, count: int, stack: AsyncExitStack
    ) -> list[Client]:
        """Start clients, which run until `stack` is closed. Stalled readers fill the room."""
        nodes, load = self._nodes, list[Client]()
        link = partial(link_for, "idle" if behaviour == "fast" else behaviour, 0)

        async def start(clients: list[Client], wait_s: float) -> bool:
            """Return whether all clients have stalled in time."""
            load.extend(stack.enter_context(closing(client)) for client in clients)
            behaving = [behave(client, behaviour, random.Random(0)) for client in clients]
            tasks = await stack.enter_async_context(in_background(behaving))
            _, running = await asyncio.wait(tasks, timeout=wait_s)
            return not running

        if way in ENDLESS_WRITERS:
            await start([ENDLESS_WRITERS[way](nodes, n, link(n)) for n in range(count)], _WARM_UP_S)
        elif behaviour == "fast":
            await start([REPLAYS[way](nodes, n, self._large) for n in range(count)], _WARM_UP_S)
        else:
            for size in _STALLED_SIZES:
                stream = self._photos if size >= MiB else self._large
                while len(load) < _STALLED_MAX:
                    numbers = range(len(load), len(load) + _WAVE)
                    wave = [REPLAYS[way](nodes, n, stream, size, link(n)) for n in numbers]
                    if not await start(wave, _WAVE_S_MAX):
                        break
        return load


async def _write_segments(port: int, nodes: Nodes) -> None:
    """Make the node write a checkpoint, after which a backup finds all segments."""
    with closing(await Connection.open(port, nodes.trust)) as connection:
        await call(connection, get("/v1/backup/checkpoint", "*/*"))


async def _held_bytes(port: int, nodes: Nodes) -> float:
    """Return the memory that a node holds for requests and responses."""
    metrics = bytearray()
    with closing(await Connection.open(port, nodes.trust)) as connection:
        await call(connection, get("/metrics", "*/*"), metrics.extend)
    held = [line for line in metrics.splitlines() if line.startswith(b"cute_http_held_bytes")]
    return sum(float(line.split()[-1]) for line in held)


async def _longest_pause(neighbour: Neighbour, around: Surroundings, seconds: float) -> float:
    """Run a neighbour, which begins again after an error. Raises WrongResult."""
    times = [time.monotonic()]

    async def run() -> None:
        while True:
            try:
                async with aclosing(neighbour(around)) as steps:
                    async for _ in steps:
                        times.append(time.monotonic())  # noqa: PERF401
            except Refused, CuteError, OSError:
                await asyncio.sleep(_RETRY_S)

    async with in_background([run()]):
        await asyncio.sleep(seconds)
        ended = [*times, time.monotonic()]
    return max(after - before for before, after in itertools.pairwise(ended))


def may_wait(neighbour: str, way: str, behaviour: str) -> bool:
    """Return whether the manual lets a neighbour wait for as long as the load stays."""
    is_behind_backups = neighbour in ("backup", "archive") and way == "backups"
    return behaviour == "stalled" and (neighbour == "large-page" or is_behind_backups)


def late_neighbours(result: Result, way: str, behaviour: str) -> list[str]:
    late = [name for name, pause_s in result.pauses_s.items() if pause_s > PAUSE_S_MAX]
    return [name for name in late if not may_wait(name, way, behaviour)]


def _line(title: str, result: Result) -> str:
    pauses = (f"{pause_s:>{len(name)}.1f}" for name, pause_s in result.pauses_s.items())
    return f"{title:<30} {result.mb_per_s:>4.0f} {result.held_mib:>4.0f} {' '.join(pauses)}"


async def _compare(
    ours: Result, other: Setting, way: str, options: argparse.Namespace
) -> tuple[Result, list[str]]:
    """Run a fast load on the other build; return its result, and the neighbours that fare worse."""
    theirs = await other.measure(way, "fast", options)
    late = late_neighbours(ours, way, "fast")
    return theirs, [name for name in late if ours.pauses_s[name] > theirs.pauses_s[name]]


async def run(options: argparse.Namespace) -> AsyncIterator[tuple[str, list[str]]]:
    yield f"{'longest pause, s':<30} MB/s  MiB {' '.join(NEIGHBOURS)}", []

    def node_count(way: str) -> int:
        return count_for([LOADS[way].role])

    room_mib = default_room_bytes(options.mib * MiB) / MiB
    by_count = sorted(options.ways, key=node_count)
    for security in options.security:
        for count, (*ways,) in itertools.groupby(by_count, node_count):
            size = count, security == "tls", options.mib
            async with Setting.running(options.cute, *size) as setting:
                for way, behaviour in itertools.product(ways, options.behaviours):
                    ours = await setting.measure(way, behaviour, options)
                    line = _line(f"{security:<5} {way:<15} {behaviour}", ours)
                    late = late_neighbours(ours, way, behaviour)
                    if late and behaviour == "fast" and options.against:
                        async with Setting.running(options.against, *size) as other:
                            theirs, late = await _compare(ours, other, way, options)
                        line += "\n" + _line("      the other build", theirs)
                    faults = [f"{name} paused for more than {PAUSE_S_MAX:g} s" for name in late]
                    if ours.lost_attempts:
                        faults.append(f"jobs lost {ours.lost_attempts} attempts")
                    if behaviour == "stalled" and way in REPLAYS and ours.held_mib < room_mib / 2:
                        faults.append("the load has not filled the room")
                    yield line, faults
