"""The systems under test: clusters on loopback that benchmarks start and kill."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Protocol

import aiohttp

from cute_logger.client import AsyncClient
from cute_logger.commands.bench.case import Case, Kind
from cute_logger.commands.bench.runner import WORKER
from cute_logger.commands.bench.target import CuteTarget, Target
from cute_logger.commands.local_cluster import NodeLayout, NodeProcess, start_node, wait_for_leader
from support.ports import free_ports

ADMIN = Case(Kind.ONE_IN_FLIGHT)
"""The settings of a client that only creates, removes and probes streams."""


class System(Protocol):
    """One cluster of a system under test. Start it only once, in its own folder."""

    name: str
    worker: Sequence[str]
    """The command that starts a load generator process."""

    @property
    def servers(self) -> list[str]:
        """Addresses for clients."""

    @property
    def pids(self) -> list[int]:
        """The pids of all nodes' running processes."""

    async def start(self, folder: Path) -> None:
        """Start the nodes and return at once, whether or not they are ready."""

    def target(self) -> Target: ...

    async def stop(self) -> None: ...


class CuteSystem:
    name = "Cute Logger"
    worker: Sequence[str] = WORKER

    def __init__(self, size: int = 3) -> None:
        self.nodes: dict[str, NodeProcess] = {}
        self._size = size
        self._places: list[NodeLayout] = []
        self._frozen: list[NodeProcess] = []

    @property
    def servers(self) -> list[str]:
        return [place.http for place in self._places]

    @property
    def pids(self) -> list[int]:
        return [node.process.pid for node in self.nodes.values() if node.is_alive]

    async def start(self, folder: Path) -> None:
        ports = free_ports(2 * self._size)
        self._places = [
            NodeLayout(f"n{i + 1}", ports[2 * i], ports[2 * i + 1], str(folder / f"n{i + 1}"))
            for i in range(self._size)
        ]
        for place in self._places:
            await self.start_node(place.id)

    async def start_node(self, node: str) -> None:
        place = next(place for place in self._places if place.id == node)
        self.nodes[node] = await start_node(place, self._places)

    async def leader(self) -> NodeProcess:
        """Wait until all running nodes agree on a leader, and return it."""
        return self.nodes[await wait_for_leader([*self.nodes.values()])]

    async def follower(self) -> NodeProcess:
        leader = await self.leader()
        return next(node for node in self.nodes.values() if node is not leader)

    async def until_back(self, node: str) -> float:
        """Start a node; return the seconds until it is ready."""
        began = time.monotonic()
        await self.start_node(node)
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            while True:
                with suppress(aiohttp.ClientError):
                    async with session.get(f"{self.nodes[node].place.http}/readyz"):
                        return time.monotonic() - began
                await asyncio.sleep(0.02)

    def target(self) -> Target:
        return CuteTarget(self.servers, ADMIN)

    async def kill(self, node: NodeProcess, how: signal.Signals = signal.SIGKILL) -> None:
        node.signal(how)
        await node.process.wait()

    async def kill_leader(self) -> None:
        await self.kill(await self.leader())

    async def freeze_leader(self) -> None:
        """Stop the leader with SIGSTOP, as if its machine hung; `heal` resumes it."""
        leader = await self.leader()
        leader.signal(signal.SIGSTOP)
        self._frozen.append(leader)

    async def transfer_leadership(self) -> None:
        """Transfer leadership to the most suitable follower."""
        async with AsyncClient(self.servers) as client:
            await client.transfer_leadership()

    async def kill_all(self) -> None:
        """Kill all nodes at once with SIGKILL, and wait until they have exited."""
        for node in self.nodes.values():
            node.signal(signal.SIGKILL)
        await asyncio.gather(*(node.process.wait() for node in self.nodes.values()))

    def _thaw(self) -> None:
        while self._frozen:
            self._frozen.pop().signal(signal.SIGCONT)

    async def heal(self) -> None:
        """Resume frozen nodes, restart killed ones, and wait until all agree on a leader."""
        self._thaw()
        for node in [*self.nodes.values()]:
            if not node.is_alive:
                await self.start_node(node.place.id)
        await self.leader()

    async def stop(self) -> None:
        self._thaw()
        for node in self.nodes.values():
            node.signal(signal.SIGTERM)
        await asyncio.gather(*(node.process.wait() for node in self.nodes.values()))


async def metrics_of(node: NodeProcess) -> dict[str, float]:
    async with aiohttp.request("GET", f"{node.place.http}/metrics") as answer:
        return plain_metrics(await answer.text())


def plain_metrics(text: str) -> dict[str, float]:
    """Parse Prometheus text, and return the metrics that have no labels."""
    lines = [line.split() for line in text.splitlines() if line and line[0] not in "#"]
    return {name: float(value) for name, value, *_ in lines if "{" not in name}


@asynccontextmanager
async def cute_cluster(folder: Path, size: int = 3) -> AsyncIterator[CuteSystem]:
    """Start a cluster, yield it once it has a leader, and stop it afterwards."""
    system = CuteSystem(size)
    try:
        await system.start(folder)
        await system.leader()
        yield system
    finally:
        await system.stop()
