"""Three nodes with a large state serve readers and writers, through a kill and a catch-up."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import closing, suppress

from cute_logger.common.units import MiB
from support.watchdog import NodeDied

from .behaviours import BEHAVIOURS, WAYS, behave, in_background, keeps_going, link_for
from .client import Client
from .connection import Connection
from .nodes import DEADLINE_S, SINK, SINK_PARTITIONS, Nodes
from .protocols import body_of, get
from .records import WrongResult
from .writers import APPEND_BYTES, RECORDS, TAG, WRITERS, Writer, encode

_BEHAVIOUR_S = 20.0
"""Time for which a client is slow, stalled or gone, or keeps its idle connection."""
_SHORT_LOG = ("--wal-retain-bytes=8MiB", "--wal-segment-bytes=4MiB")
"""Settings with which the killed node soon needs a snapshot."""


class Soak:
    def __init__(self, nodes: Nodes, options: argparse.Namespace) -> None:
        self._nodes = nodes
        self._options = options
        self._ways = [*itertools.islice(itertools.cycle(options.ways), options.clients)]
        self._numbers = itertools.count(1)
        self._acknowledged: set[int] = set()
        """The numbers of the appends."""
        self._events = Counter[str]()
        self._began = time.monotonic()
        self._ending = asyncio.Event()

    async def run(self) -> None:
        """Raises NodeDied and WrongResult."""
        nodes = self._nodes
        nodes.serving = [*nodes.cluster.http]
        nodes.watchdog.forget_peaks()
        self._report(f"the state needs {await nodes.state_percent():.0f}% of the limit")
        clients = [self._come_back(way, random.Random(n)) for n, way in enumerate(self._ways)]
        watchers = [nodes.watch(), self._follow_leader(), self._report_each_minute()]
        async with in_background(watchers), in_background(clients) as tasks:
            await self._inject_faults(60 * self._options.minutes)
            self._ending.set()
            await asyncio.wait(tasks)
            self._report("all clients have finished")
            for name in nodes.cluster.http:
                await self._check_appends(name)
            self._report("each node has every acknowledged record")

    async def _inject_faults(self, seconds: float) -> None:
        nodes = self._nodes
        await asyncio.sleep(seconds / 3)
        killed = nodes.leader
        nodes.serving.remove(killed)
        nodes.cluster.kill(killed)
        del nodes.cluster.processes[killed]
        self._report(f"killed the leader, {killed}")
        await asyncio.sleep(seconds / 6)
        nodes.cluster.start(killed)
        await nodes.find_leader()
        nodes.serving.append(killed)
        has_fetched = "fetched a snapshot" in nodes.cluster.log_of(killed)
        self._report(f"{killed} has caught up from {'a snapshot' if has_fetched else 'the log'}")
        await asyncio.sleep(max(seconds / 6, self._began + seconds - time.monotonic()))

    async def _follow_leader(self) -> None:
        while True:
            await self._nodes.ask_for_leader()
            await asyncio.sleep(1)

    async def _come_back(self, way: str, rng: random.Random) -> None:
        """Do one exchange after another, each with a random behaviour, until the run ends."""
        pause_s = self._options.pause
        if way in WRITERS:
            writers = sum(each in WRITERS for each in self._ways)
            pause_s = writers * APPEND_BYTES / (self._options.write_mb_per_s * 1e6)
        while not await self._ends_within(rng.uniform(0, 2 * pause_s)):
            await self._exchange(way, rng.choice(BEHAVIOURS), rng)

    async def _ends_within(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._ending.wait(), seconds)
        return self._ending.is_set()

    async def _exchange(self, way: str, behaviour: str, rng: random.Random) -> None:
        number, began = next(self._numbers), time.monotonic()
        client = WAYS[way](self._nodes, number, link_for(behaviour, _BEHAVIOUR_S, number))
        must_finish = keeps_going(behaviour)
        if must_finish and isinstance(client, Writer):
            client.request = await asyncio.to_thread(encode, client.route, number)
        with closing(client):
            with suppress(TimeoutError):
                timeout_s = DEADLINE_S if must_finish else _BEHAVIOUR_S
                await asyncio.wait_for(behave(client, behaviour, rng), timeout_s)
            if must_finish:
                self._record(client, way, number)
            await self._ends_within(began + _BEHAVIOUR_S - time.monotonic())
        self._events.update(client.events)

    def _record(self, client: Client, way: str, number: int) -> None:
        if not client.is_done:
            raise WrongResult(f"{way}: a client is unfinished after {DEADLINE_S} s")
        if isinstance(client, Writer):
            self._acknowledged.add(number)
        else:
            self._events["reads"] += 1

    async def _check_appends(self, node: str) -> None:
        """Find each record of the acknowledged appends in one node's copy. Retries may add more."""
        nodes, found = self._nodes, set[tuple[bytes, bytes]]()
        with closing(await Connection.open(nodes.cluster.http[node], nodes.trust)) as end:
            for stream in (f"{SINK}@{n}" for n in range(SINK_PARTITIONS)):
                async with nodes.client() as log:
                    page = await log.read_page(stream, -1, limit=1, consistency="linearizable")
                query = f"offset=0&until={page.high_watermark}&consistency=linearizable"
                request = get(f"/v1/streams/{stream}/records?{query}", "application/x-ndjson")
                overlap = b""
                async for piece in body_of(end, request):
                    data = overlap + piece
                    found.update(TAG.findall(data))
                    overlap = data[-64:]
        counts = Counter(int(append) for append, _ in found)
        if lost := [number for number in self._acknowledged if counts[number] != RECORDS]:
            raise WrongResult(f"{node} lacks records of {len(lost)} acknowledged appends")

    async def _report_each_minute(self) -> None:
        while True:
            await asyncio.sleep(60)
            self._report("running")

    def _report(self, event: str) -> None:
        peaks = "/".join(
            str(peak // MiB) for _, peak in sorted(self._nodes.watchdog.peak_bytes.items())
        )
        print(
            f"{time.monotonic() - self._began:>5.0f} s: {self._events['reads']} reads,"
            f" {len(self._acknowledged)} appends, {self._events['refusals']} refusals,"
            f" peaks {peaks} MiB: {event}",
            flush=True,
        )


async def run(options: argparse.Namespace) -> AsyncIterator[tuple[str, list[str]]]:
    size = {"count": 3, "mib": options.mib}
    for security in options.security:
        async with Nodes.running(options.cute, *_SHORT_LOG, tls=security == "tls", **size) as nodes:
            await nodes.create_streams(keeps_appends=True)
            await nodes.fill_state(options.state)
            try:
                await Soak(nodes, options).run()
            except (NodeDied, WrongResult) as error:
                yield f"{security}: failed", [str(error)]
            else:
                yield f"{security}: nothing was lost, and no node died", []
