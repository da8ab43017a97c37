"""Nodes that become slower get no more traffic, and their return is noticed soon.

The seed selects the case. Each kind of client is a program on a machine of its own.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import cycle, product
from math import inf
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from cute_logger import AsyncClient, LeaseLost
from cute_logger.client.transport.links.framed import FramedConnection
from cute_logger.client.transport.links.http import HttpConnection
from cute_logger.testing.sim.system import tcp
from cute_logger.testing.sim.system.kernel import kernel

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim

DELAYS_S = (0.5, 1.5, 5.0)
WINDOW_S = 20
RENEWALS = {"consumer": WINDOW_S // 2}
"""Renewals of a lease in that time. Each times out after 2 s, which closes its connection."""
OUTAGES_S = (3.2, 6.5, 13)
"""Each ends just after one of TCP's retransmissions."""
RESUMING_S = 2.2
"""Time from the end of an outage to a program's next result."""
RECOVERY_S = 15
BALANCER_PORT = 8100
PATIENT = {"timeout": 120}


def now() -> float:
    return kernel.scheduler.now


class Network:
    """The clients' traffic, and the faults of the nodes' responses to them."""

    def __init__(self, *, has_proxy: bool) -> None:
        self._has_proxy = has_proxy
        self.connections = Counter[str]()
        """The connections that were accepted, and so would cost a TLS handshake."""
        self.requests = Counter[str]()
        self.delays_s = defaultdict[str, float](float)
        """The delay of each machine's responses."""
        self.loses_until = defaultdict[str, float](float)
        """A machine's connections that are used before this time never get a response."""
        self._lost: set[tcp.Endpoint] = set()
        self._sent_at = defaultdict[tcp.Endpoint, float](float)
        HttpConnection.ask = self._counting(HttpConnection.ask)
        FramedConnection.append = self._counting(FramedConnection.append)
        FramedConnection.follow = self._counting(FramedConnection.follow)
        emit = tcp.Endpoint._emit
        tcp.Endpoint._emit = lambda end, content: self._emit(partial(emit, end), end, content)

    def _counting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def count(*args: Any, **options: Any) -> Any:
            self.requests[kernel.process.machine.name] += 1
            return method(*args, **options)

        return count

    def _emit(self, emit: Callable[[Any], None], end: tcp.Endpoint, content: Any) -> None:
        if content is tcp.Flag.SYN_ACK:
            self.connections[end.target.name] += 1
            if self._has_proxy:  # the node sees another port than the client's
                end.remote = (end.remote[0], 1)
        is_data = isinstance(content, bytes) or content is tcp.Flag.FIN
        is_to_client = end.target.name in (*PROGRAMS, "director")
        if not (is_data and is_to_client and end._machine is not end.target):
            emit(content)
        elif now() < self.loses_until[end._machine.name] or end in self._lost:
            self._lost.add(end)
        else:
            delay_s = self.delays_s[end._machine.name]
            at = self._sent_at[end] = max(now() + delay_s, self._sent_at[end] + 1e-6)
            kernel.scheduler.at(at, partial(emit, content))

    async def count(self) -> tuple[Counter[str], Counter[str]]:
        """Return the connections and the requests of the next `WINDOW_S`, by program."""
        self.connections.clear()
        self.requests.clear()
        await asyncio.sleep(WINDOW_S)
        return self.connections.copy(), self.requests.copy()


Done = Callable[[], None]


async def write(log: AsyncClient, done: Done) -> None:
    while True:
        await log.produce("orders", b"x", **PATIENT)
        done()
        await asyncio.sleep(0.2)


async def read(log: AsyncClient, done: Done) -> None:
    while True:
        await log.read("ticks", limit=1, **PATIENT)
        done()
        await asyncio.sleep(0.2)


async def tail(log: AsyncClient, done: Done) -> None:
    async for _ in log.tail("ticks"):
        done()


async def consume(log: AsyncClient, done: Done) -> None:
    while True:
        with suppress(LeaseLost):
            async with log.consume("ticks", group="consumers") as records:
                async for _ in records:
                    done()


async def work(log: AsyncClient, done: Done) -> None:
    async with log.work("ticks", group="workers") as jobs:
        async for job in jobs:
            async with job:
                done()


PROGRAMS = {"writer": write, "reader": read, "tail": tail, "consumer": consume, "worker": work}


class Scenario:
    def __init__(self, sim: Sim) -> None:
        self.sim = sim
        self.name = [*CASES][sim.seed]
        self.has_balancer = self.name.endswith("behind a balancer")
        self.network = Network(has_proxy="proxy" in self.name)
        self.done_at = defaultdict[str, list[float]](list)
        self.failures: list[Exception] = []
        self.steps: set[str] = set()

    @property
    def nodes(self) -> list[Any]:
        return self.sim._cluster.nodes

    def names(self) -> list[str]:
        """Return the names of the nodes' machines, the leader's first."""
        leader = self.sim._cluster.leader()
        return [node.machine.name for node in sorted(self.nodes, key=lambda n: n is not leader)]

    async def run_program(self, name: str) -> None:
        while "created" not in self.steps:
            await asyncio.sleep(0.1)
        urls = self.sim.urls
        if self.has_balancer:
            urls = [f"http://balancer:{BALANCER_PORT}"]
            for node in self.nodes:
                node.machine.cut(tcp.machines[name], inf)
        try:
            async with AsyncClient(urls) as log:
                await PROGRAMS[name](log, lambda: self.done_at[name].append(now()))
        except Exception as error:
            self.failures.append(error)

    async def balance(self) -> None:
        """Pass each connection to the next node."""
        addresses = cycle(map(urlsplit, self.sim.urls))

        async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                while data := await reader.read(65536):
                    writer.write(data)
            writer.close()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            address = next(addresses)
            source, sink = await asyncio.open_connection(address.hostname, address.port)
            await asyncio.gather(copy(reader, sink), copy(source, writer))

        await (await asyncio.start_server(serve, tcp.ANY, BALANCER_PORT)).serve_forever()

    async def tick(self) -> None:
        async with AsyncClient() as log:
            await log.create_stream("orders")
            await log.create_stream("ticks")
            self.steps.add("created")
            while "checked" not in self.steps:
                await log.produce("ticks", b"x", **PATIENT)
                await asyncio.sleep(0.5)

    async def direct(self) -> None:
        while len(self.done_at) < len(PROGRAMS):
            await asyncio.sleep(0.1)
        await asyncio.sleep(3)
        await CASES[self.name](self)
        self.steps.add("checked")

    async def delay_responses(self) -> None:
        counts = []
        for delay_s in DELAYS_S:
            self.network.delays_s |= dict.fromkeys(self.names(), delay_s)
            await asyncio.sleep(3 * delay_s)
            counts.append(await self.network.count())
        self.network.delays_s.clear()
        for name in PROGRAMS:
            connections = [each[name] for each, _ in counts]
            requests = [each[name] for _, each in counts]
            self.sim.note(f"{name}: connections {connections}, requests {requests}")
            assert max(requests) <= requests[0] + 1, name
            assert max(connections) <= max(3, RENEWALS.get(name, 0)), name

    async def resume_delays(self, end: float) -> dict[str, float]:
        """Return each program's time from `end` to its next result."""
        while any(times[-1] < end for times in self.done_at.values()):
            await asyncio.sleep(0.1)
        firsts = {name: min(t for t in self.done_at[name] if t >= end) for name in PROGRAMS}
        return {name: round(at - end, 1) for name, at in firsts.items()}

    async def pause(self) -> None:
        end = now() + WINDOW_S
        for node in self.nodes:
            node.process.paused_until = end
        connections, _ = await self.network.count()
        delays_s = await self.resume_delays(end)
        self.sim.note(f"connections {dict(connections)}, delays {delays_s}")
        assert max(delays_s.values()) <= 0.5
        if "behind" in self.name:
            assert max(connections["writer"], connections["worker"]) <= 30
        else:
            assert max(connections[name] for name in PROGRAMS) <= 20

    async def drop_packets(self) -> None:
        for outage_s in OUTAGES_S:
            end = now() + outage_s
            for node in self.nodes:
                for name in PROGRAMS:
                    node.machine.cut(tcp.machines[name], end)
            delays_s = await self.resume_delays(end)
            self.sim.note(f"{outage_s} s: delays {delays_s}")
            assert max(delays_s.values()) <= RESUMING_S
            await asyncio.sleep(RECOVERY_S)

    async def lose_responses(self) -> None:
        for outage_s in OUTAGES_S:
            end = now() + outage_s
            self.network.loses_until |= dict.fromkeys(self.names(), end)
            delays_s = await self.resume_delays(end)
            self.sim.note(f"{outage_s} s: delays {delays_s}")
            assert max(delays_s["writer"], delays_s["reader"]) <= RESUMING_S
            await asyncio.sleep(RECOVERY_S)

    async def return_one_node(self) -> None:
        """Calls keep starting at the silent leader, and only one follower comes back."""
        for number, outage_s in product((1, 2), (4.5, 8.5)):
            names = self.names()
            async with AsyncClient([self.sim._cluster.leader().url]) as log:
                await log.cluster()
                await asyncio.sleep(1)  # it finds the members
                end = now() + outage_s
                self.network.loses_until |= dict.fromkeys(names, inf) | {names[number]: end}
                reads = []
                while now() < end + RESUMING_S and not any(each.done() for each in reads):
                    reads.append(asyncio.create_task(log.read("orders", limit=1)))
                    await asyncio.sleep(0.1)
                assert reads[0].done()
                await asyncio.gather(*reads)
            self.network.loses_until.clear()

    async def delay_unevenly(self) -> None:
        """A late view is no reason to leave a slower node, whose response is still in time."""
        async with AsyncClient() as log:
            for _ in range(5):
                await log.produce("orders", b"x")
                await asyncio.sleep(0.2)
            leader, *followers = self.names()
            self.network.delays_s |= dict.fromkeys(followers, 1.7) | {leader: 5.5}
            await log.produce("orders", b"x", timeout=6)
        self.network.delays_s.clear()


CASES: dict[str, Callable[[Scenario], Awaitable[None]]] = {
    "delayed responses": Scenario.delay_responses,
    "paused nodes": Scenario.pause,
    "paused nodes behind a proxy": Scenario.pause,
    "dropped packets": Scenario.drop_packets,
    "responses that a proxy loses": Scenario.lose_responses,
    "return of one node behind a proxy": Scenario.return_one_node,
    "uneven delays": Scenario.delay_unevenly,
    "paused nodes behind a balancer": Scenario.pause,
}


def simulate(sim: Sim) -> None:
    scenario = Scenario(sim)
    for name in PROGRAMS:
        sim.run(name, scenario.run_program, name)
    sim.run("balancer", scenario.balance)
    sim.run("ticker", scenario.tick)
    sim.run("director", scenario.direct)
    sim.always(lambda: not scenario.failures)
    sim.eventually(lambda: "checked" in scenario.steps)
