"""Cute Logger, NATS and etcd behind one interface, each with its Python client."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from benchmarks import peers
from benchmarks.tools.figures import first_success
from benchmarks.tools.systems import ADMIN, CuteSystem
from cute_logger.client import AsyncClient
from cute_logger.commands.bench.target import CuteTarget

STREAM = "first"
"""The stream that `started` creates. All loads use it, since NATS has a leader for each stream."""

Read = Callable[[], Awaitable[bytes | None]]


class Subject:
    """One cluster of three nodes, which are numbered in the order of `system.servers`."""

    system: Any
    target_class: Any
    has_linearizable_reads = True

    def connect(self, node: int, clients: AsyncExitStack) -> Any:
        """Return a new `Target` that is given one node's address; `clients` closes it."""
        target = self.target_class([self.system.servers[node]], ADMIN)
        clients.push_async_callback(target.close)
        return target

    async def leader(self) -> int:
        """Wait until the cluster has a leader, and return it."""
        return await first_success(self._query_leader, period_s=0.5)

    async def follower(self) -> int:
        return (await self.leader() + 1) % 3

    async def _query_leader(self) -> int:
        raise NotImplementedError

    def pid(self, node: int) -> int:
        return self.system.pid_of(node)

    async def reader(self, value: bytes, clients: AsyncExitStack, *, linearizable: bool) -> Read:
        """Append a value, and return a call that reads it by its position at a follower."""
        raise NotImplementedError


class Cute(Subject):
    def __init__(self) -> None:
        self.system = CuteSystem()
        self.target_class = CuteTarget

    async def _query_leader(self) -> int:
        process = await self.system.leader()
        return self.system.servers.index(process.place.http)

    def pid(self, node: int) -> int:
        return self.system.nodes[f"n{node + 1}"].process.pid

    async def reader(self, value: bytes, clients: AsyncExitStack, *, linearizable: bool) -> Read:
        log = AsyncClient(self.system.servers, read_from="followers")
        await clients.enter_async_context(log)
        receipt = await log.produce(STREAM, value)
        options = {"consistency": "linearizable" if linearizable else "local"}

        async def read() -> bytes | None:
            [record] = await log.read(STREAM, receipt.first_offset, limit=1, **options)
            return record.value

        return read


class Peer(Subject):
    module_name: str

    def __init__(self) -> None:
        module = peers.load(self.module_name)
        if reason := module.why_not():
            raise SystemExit(reason)
        self.system = module.System()
        self.target_class = module.Target


class Nats(Peer):
    module_name = "nats"
    has_linearizable_reads = False

    async def _query_leader(self) -> int:
        async with AsyncExitStack() as clients:
            context = await self.connect(0, clients).stream_context()
            info = await context.stream_info(STREAM)
            return int(info.cluster.leader.removeprefix("n"))

    async def reader(self, value: bytes, clients: AsyncExitStack, *, linearizable: bool) -> Read:
        context = await self.connect(await self.follower(), clients).stream_context()
        receipt = await context.publish(STREAM, value)

        async def read() -> bytes | None:
            return (await context.get_msg(STREAM, receipt.seq, direct=True)).data

        return read


class Etcd(Peer):
    module_name = "etcd"

    async def _query_leader(self) -> int:
        async with AsyncExitStack() as clients:
            [leader] = [node for node in range(3) if await self.connect(node, clients).is_leader()]
            return leader

    async def reader(self, value: bytes, clients: AsyncExitStack, *, linearizable: bool) -> Read:
        target = self.connect(await self.follower(), clients)
        await target.put(b"stored", value)
        return partial(target.get, b"stored", linearizable=linearizable)


SUBJECTS: dict[str, type[Subject]] = {"Cute Logger": Cute, "NATS": Nats, "etcd": Etcd}
