"""Hundreds of clients at one node: the memory that they add, and the records that they get."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial

from cute_logger.common.units import MiB
from support.watchdog import NodeDied

from .behaviours import WAYS, behave, in_background, keeps_going, link_for
from .client import Client
from .nodes import Nodes, count_for
from .readers import Reader, Worker, group_of
from .records import WrongResult
from .writers import WRITERS

MIXED = "mixed"
PHASED = "phased"
"""A behaviour: the readers stall and fill the room, and then all writers come at full speed."""
_PHASED_EXTRA_MIB = 40
"""Memory that the manual allows beyond its bound for that order."""
_WITH_SOCKETS_MIB = 512
"""Bound on the added memory when the kernel's buffers of the clients' sockets count too."""
_HARM = ("disconnections", "ended subscriptions", "lost attempts")
"""Events that no reader may meet as long as it keeps reading."""


class Cell:
    """A crowd that uses some ways in one manner, and a fast witness on each of those ways."""

    def __init__(self, way: str, behaviour: str, first_number: int, count: int) -> None:
        self.name = f"{way:<14} {behaviour:<7}"
        self.ways = list(WAYS) if way == MIXED else [way]
        self.members = dict(
            zip(range(first_number, first_number + count), itertools.cycle(self.ways))
        )
        """The way of each client of the crowd, by its number."""
        self.witnesses = dict(enumerate(self.ways, first_number + count))
        self._behaviour, self._extra_mib = behaviour, 0
        if behaviour == PHASED:
            self._behaviour, self._extra_mib = "stalled", _PHASED_EXTRA_MIB
            for number in [number for number, way in self.members.items() if way in WRITERS]:
                self.witnesses[number] = self.members.pop(number)
        self._clients: dict[int, Client] = {}

    async def run(self, nodes: Nodes, options: argparse.Namespace) -> tuple[str, list[str]]:
        """Return the figures, and the faults."""
        watchdog, began = nodes.watchdog, time.monotonic()
        watchdog.forget_peaks()
        before = watchdog.peak_bytes.copy()
        try:
            async with in_background([nodes.watch()]):
                await self._run_clients(nodes, options)
            watchdog.check()
            faults = self._client_faults()
        except (NodeDied, WrongResult) as error:
            faults = [str(error)]
        added = {node: (peak - before[node]) // MiB for node, peak in watchdog.peak_bytes.items()}
        leader_mib = added.pop(nodes.leader)
        follower_mib = max(added.values(), default=0)
        if max(leader_mib, follower_mib) > (bound_mib := options.added_mib + self._extra_mib):
            faults.append(f"a node added more than {bound_mib} MiB")
        peaks = watchdog.peak_bytes_with_sockets
        with_sockets_mib = max((peaks[node] - before[node]) // MiB for node in before)
        if with_sockets_mib >= _WITH_SOCKETS_MIB:
            faults.append(f"a node added {_WITH_SOCKETS_MIB} MiB or more with its sockets")
        refusals = sum(client.events["refusals"] for client in self._clients.values())
        figures = (
            f"{before[nodes.leader] // MiB:>5} {leader_mib:>5} {follower_mib if added else '':>8}"
            f" {with_sockets_mib:>12} {refusals:>8} {time.monotonic() - began:>4.0f}"
        )
        return figures, faults

    async def _run_clients(self, nodes: Nodes, options: argparse.Namespace) -> None:
        link, rng = partial(link_for, self._behaviour, options.seconds), random.Random(0)
        crowd = {n: WAYS[way](nodes, n, link(n)) for n, way in self.members.items()}
        witnesses = {number: WAYS[way](nodes, number) for number, way in self.witnesses.items()}
        self._clients = crowd | witnesses
        half_s = 0 if self._behaviour == "idle" else options.seconds / 2
        async with AsyncExitStack() as stack:
            connections = stack.enter_context(ExitStack())
            for client in self._clients.values():
                connections.enter_context(closing(client))
            behaving = (behave(client, self._behaviour, rng) for client in crowd.values())
            tasks = await stack.enter_async_context(in_background(behaving))
            await asyncio.sleep(half_s)
            running = (client.run() for client in witnesses.values())
            awaited = [*await stack.enter_async_context(in_background(running))]
            await asyncio.sleep(half_s)
            if keeps_going(self._behaviour):
                awaited += tasks
            else:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
                for client in crowd.values():
                    client.close()
            await asyncio.wait(awaited, timeout=options.deadline)

    def _client_faults(self) -> list[str]:
        judged = self.witnesses | (self.members if keeps_going(self._behaviour) else {})
        faults = Counter[str]()
        for number, way in judged.items():
            client = self._clients[number]
            faults[f"{way}: unfinished clients"] += not client.is_done
            for event in _HARM if isinstance(client, Reader) else ():
                faults[f"{way}: {event}"] += client.events[event]
        return [f"{fault}: {count}" for fault, count in faults.items() if count]


async def _create_groups(nodes: Nodes, cells: Sequence[Cell]) -> None:
    """Create the workers' groups, which a state at its limit would refuse."""
    async with nodes.client() as log:
        for cell in cells:
            for number, way in (cell.members | cell.witnesses).items():
                if issubclass(WAYS[way], Worker):
                    source = nodes.sources[number % len(nodes.sources)]
                    await log.commit_offset(group_of(number), source.name, 0)


async def run(options: argparse.Namespace) -> AsyncIterator[tuple[str, list[str]]]:
    """Yield each line of the report, with its faults."""
    yield f"{'':<28} {'MiB: start':>10} added follower with sockets refusals    s", []
    numbers = itertools.count(step=options.clients + len(WAYS))
    cells = [
        Cell(way, behaviour, next(numbers), options.clients)
        for way in options.ways
        for behaviour in options.behaviours
    ]
    count = count_for(WAYS[way].role for cell in cells for way in cell.ways)
    for security in options.security:
        size = {"count": count, "mib": options.mib}
        async with Nodes.running(options.cute, tls=security == "tls", **size) as nodes:
            await nodes.create_streams()
            if options.state:
                await _create_groups(nodes, cells)
                await nodes.fill_state(options.state)
                yield f"the state needs {await nodes.state_percent():.0f}% of the limit", []
            for cell in cells:
                await nodes.restart()
                figures, faults = await cell.run(nodes, options)
                yield f"{security:<5} {cell.name}      {figures}", faults
