"""Scenarios for `read_from`, one per seed. Time is virtual, so their delays are exact."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from cute_logger import AsyncClient, ClusterUnreachable, ConditionFailed, SessionLost, UnknownKey
from cute_logger.node.frames.feeds import StreamSubscriber
from cute_logger.node.requests.admission.traffic import RequestStats
from cute_logger.testing.sim.system.kernel import Machine, kernel

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim
    from cute_logger.testing.sim.nodes import Node

STREAM = "orders"
FAULT_S = 5.0
SLOW_S = 0.09
FORGED = 10**9

reads: Counter[str] = Counter()
"""Successful reads of records, by node."""
pushes: Counter[str] = Counter()
"""Pages pushed to subscribers, by node."""


def count_at_the_nodes() -> None:
    count_response, send = RequestStats.count_response, StreamSubscriber.send

    def count_read(
        traffic: RequestStats, route: tuple[str, str], status: int, count: int = 1
    ) -> None:
        if status == 200 and "GET" in route and any(part.endswith("/records") for part in route):
            reads[kernel.process.machine.name] += count
        count_response(traffic, route, status, count)

    def count_push(subscriber: StreamSubscriber, payload: bytes, end: int) -> None:
        if end > subscriber.offset:
            pushes[kernel.process.machine.name] += 1
        send(subscriber, payload, end)

    RequestStats.count_response, StreamSubscriber.send = count_read, count_push


def delay_link(one: Machine, other: Machine, delay_s: float, until: float = inf) -> None:
    one.slow_links[other.name].add(delay_s, until)
    other.slow_links[one.name].add(delay_s, until)


class Service:
    """A cluster, a client with `read_from="followers"`, and a writer without the option."""

    def __init__(self, sim: Sim) -> None:
        self.cluster = sim._cluster
        self.leader = self.cluster.leader()
        self.follower, self.other = (each for each in self.cluster.nodes if each is not self.leader)
        self.log = AsyncClient(self.leader.url, read_from="followers")
        self.writer = AsyncClient(sim.urls)

    def inject(self, fault: str, node: Node) -> None:
        until = kernel.scheduler.now + FAULT_S
        if fault == "frozen":
            node.process.paused_until = until
        elif fault == "killed":
            node.kill()
            kernel.scheduler.at(until, node.start)
        for peer in self.cluster.nodes:
            if peer is not node and fault == "cut off":
                node.machine.cut(peer.machine, until)
            elif peer is not node and fault == "lagging":
                delay_link(node.machine, peer.machine, 0.3, until)

    async def load(self, seconds: float, freshness: str = "session") -> list[float]:
        """Append and read back for a time; return the durations of the slow reads."""
        reads.clear()
        pushes.clear()
        durations, end = [], time.monotonic() + seconds
        while time.monotonic() < end:
            writer = self.log if freshness == "session" else self.writer
            receipt = await writer.produce(STREAM, "an order")
            options: dict[str, Any] = {
                "session": {},
                "after": {"after": receipt.index},
                "linearizable": {"consistency": "linearizable"},
            }[freshness]
            for _ in range(4):
                began = time.monotonic()
                (newest,) = await self.log.read(STREAM, -1, **options)
                durations.append(time.monotonic() - began)
                assert newest.offset == receipt.first_offset
            await asyncio.sleep(0.2)
        return [each for each in durations if each > SLOW_S]

    async def expect_reads_at(self, *nodes: Node, after_s: float = 0) -> None:
        await self.load(after_s)
        await self.load(1)
        assert reads.keys() == {node.id for node in nodes}, reads


async def faulty_follower(fault: str, freshness: str, service: Service) -> None:
    await service.expect_reads_at(service.follower, service.other)
    service.inject(fault, service.follower)
    slow = await service.load(FAULT_S - 0.5, freshness)
    assert len(slow) <= 1, slow
    assert sum(slow) < 1, slow
    assert service.leader.id not in reads, reads
    await asyncio.sleep(5)
    await service.expect_reads_at(service.follower, service.other, after_s=2)


async def unreachable_followers(service: Service) -> None:
    await service.load(0.5)
    for node in service.follower, service.other:
        kernel.process.machine.cut(node.machine, kernel.scheduler.now + FAULT_S)
    await service.expect_reads_at(service.leader, after_s=3)
    await service.expect_reads_at(service.follower, service.other, after_s=8)


async def firewalled_followers(service: Service) -> None:
    for node in service.follower, service.other:
        kernel.process.machine.cut(node.machine, inf)
    assert await service.load(2) == []


async def failover(read_from: Any, fault: str, service: Service) -> None:
    service.log = AsyncClient(service.follower.url, read_from=read_from)
    await service.log.read(STREAM)
    assert (service.leader.id in reads) == (read_from == "leader"), reads
    service.inject(fault, service.leader)
    end = time.monotonic() + 3.5
    while time.monotonic() < end:  # no append shows this client the new leader
        await service.log.read(STREAM)
        await asyncio.sleep(0.1)
    reads.clear()
    for _ in range(16):
        await service.log.read(STREAM)
    successor = {service.cluster.leader().id}
    follower = {service.follower.id, service.other.id} - successor
    assert reads.keys() == (successor if read_from == "leader" else follower), reads


async def far_follower(service: Service) -> None:
    delay_link(kernel.process.machine, service.other.machine, 0.04)
    await service.expect_reads_at(service.follower, after_s=1)


async def drained_follower(service: Service) -> None:
    await service.writer.drain(service.other.id)
    await service.expect_reads_at(service.follower, after_s=0.5)
    await service.writer.undrain(service.other.id)
    await asyncio.sleep(5)
    await service.expect_reads_at(service.follower, service.other, after_s=0.5)


async def moving_consumer(fault: str, service: Service) -> None:
    offsets = []

    async def consume() -> None:
        async with service.log.consume(STREAM, group="billing") as records:
            async for record in records:
                offsets.append(record.offset)  # noqa: PERF401  # the loop is endless

    async def node_after(seconds: float) -> Node:
        await asyncio.sleep(seconds)
        pushes.clear()
        receipt = await service.writer.produce(STREAM, "an order")
        await asyncio.sleep(0.1)
        assert offsets == [*range(receipt.first_offset + 1)]
        (node,) = [each for each in service.cluster.nodes if each.id in pushes]
        assert node is not service.cluster.leader()
        return node

    consumer = asyncio.create_task(consume())
    first = await node_after(1)
    if fault == "elected":
        await service.writer.transfer_leadership(first.id)
    else:
        service.inject(fault, first)
    assert await node_after(3) is not first
    if fault != "elected":
        assert await node_after(10) is first
    consumer.cancel()


async def lagging_tail(service: Service) -> None:
    """The tail's client neither appends nor reads, so no request of its own waits."""
    tail = service.log.tail(STREAM)
    await anext(tail)
    (node,) = [each for each in service.cluster.nodes if each.id in pushes]
    delays = []

    async def receive() -> None:
        async for record in tail:
            delays.append(time.monotonic() - float(record.value))  # noqa: PERF401  # endless

    receiver = asyncio.create_task(receive())
    for step in range(60):
        # Gradually, so that the node never loses contact.
        delay_link(service.leader.machine, node.machine, min(1.2, 0.1 * step))
        await service.writer.produce(STREAM, str(time.monotonic()))
        await asyncio.sleep(0.2)
    receiver.cancel()
    assert len(delays) == 60, len(delays)
    assert max(delays[-20:]) < SLOW_S, delays


async def long_polls(fault: str, service: Service) -> None:
    """Polls leave a faulty node early, and do not wait their whole time again at the next."""
    log = service.log
    await log.create_stream("quiet")
    began = time.monotonic()
    polls = asyncio.gather(*(log.read_page(STREAM, 1, wait_ms=30_000) for _ in range(16)))
    quiet = asyncio.gather(*(log.read_page("quiet", wait_ms=6_000) for _ in range(16)))
    await asyncio.sleep(1)
    service.inject(fault, service.follower)
    await log.produce(STREAM, "an order")
    assert all(page.records for page in await polls)
    assert time.monotonic() - began < 4
    await quiet
    assert 5.9 < time.monotonic() - began < 6.5


async def forged_indexes(service: Service) -> None:
    async def forge(timeout: float) -> None:
        while True:
            with suppress(SessionLost, ClusterUnreachable):
                await service.log.count(STREAM, after=FORGED, timeout=timeout)
                raise AssertionError("a forged index was accepted")

    async with asyncio.TaskGroup() as group:
        forgers = [group.create_task(forge(timeout)) for timeout in (0.2, 30)]
        assert await service.load(3) == []
        for forger in forgers:
            forger.cancel()
    assert service.leader.id not in reads, reads
    assert abs(reads[service.follower.id] - reads[service.other.id]) < reads.total() / 3, reads


async def session_covers_every_response(service: Service) -> None:
    """One follower lags, but too little to lose its reads."""
    log = service.log
    delay_link(service.leader.machine, service.follower.machine, 0.03)
    for number in range(1, 10):
        await log.create_stream(f"new-{number}")
        assert len(await log.streams()) == number + 1
        end = (await log.produce(STREAM, "own")).first_offset + 1
        assert (await log.read_page(STREAM, after=1)).high_watermark == end
        await service.writer.produce(STREAM, "a conflict")
        with suppress(ConditionFailed):
            await log.produce(STREAM, "refused", if_offset=end)
        assert (await log.stream(STREAM)).high_watermark == end + 1
        await log.trim(STREAM, end)
        assert (await log.stream(STREAM)).log_start_offset == end
    for value in "a value", None:
        receipt = await service.writer.produce(STREAM, value, key="k")
        with suppress(UnknownKey):
            await log.get(STREAM, "k", consistency="linearizable")
        assert log.session_token >= receipt.index


async def sixteen_clients(service: Service) -> None:
    async def serve(appends: int) -> None:
        async with AsyncClient(service.leader.url, read_from="followers") as log:
            for _ in range(appends):
                receipt = await log.produce(STREAM, "an order")
                for _ in range(19):
                    (newest,) = await log.read(STREAM, -1, limit=1)
                    assert newest.offset >= receipt.first_offset

    await asyncio.gather(*(serve(2) for _ in range(16)))
    assert reads[service.leader.id] < 0.02 * reads.total(), reads
    assert min(reads[service.follower.id], reads[service.other.id]) > 0.4 * reads.total(), reads


CASES: dict[str, Callable[[Service], Awaitable[None]]] = {
    "sixteen clients": sixteen_clients,
    "forged indexes": forged_indexes,
    "session covers every response": session_covers_every_response,
    "unreachable followers": unreachable_followers,
    "firewalled followers": firewalled_followers,
    "far follower": far_follower,
    "drained follower": drained_follower,
}
for kind in "frozen", "cut off", "lagging", "killed":
    for way in "session", "after", "linearizable":
        CASES[f"{kind} follower, {way}"] = partial(faulty_follower, kind, way)
for kind in "frozen", "cut off", "killed":
    for choice in "followers", "leader":
        CASES[f"{kind} leader, from {choice}"] = partial(failover, choice, kind)
for kind in "frozen", "cut off", "elected":
    CASES[f"consumer's node is {kind}"] = partial(moving_consumer, kind)
for kind in "frozen", "cut off":
    CASES[f"long polls at a {kind} follower"] = partial(long_polls, kind)
CASES["lagging tail"] = lagging_tail


def simulate(sim: Sim) -> None:
    case, done = [*CASES.values()][sim.seed % len(CASES)], []
    count_at_the_nodes()

    async def main() -> None:
        service = Service(sim)
        await service.writer.produce(STREAM, "the first", create=True)
        try:
            await case(service)
        except Exception as error:  # any other error would only restart the program
            raise AssertionError(repr(error)) from error
        done.append(True)

    sim.run("app", main)
    sim.eventually(lambda: bool(done))
