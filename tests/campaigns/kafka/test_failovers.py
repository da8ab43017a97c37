"""Three libraries commit and abort transactions through failovers, while requests are delayed.

Each failover falls into a transaction of each producer. Afterwards, every partition must have
gained exactly the committed records, in order. The first violation ends the run.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random
from subprocess import PIPE
from typing import Final

import pytest

from benchmarks.tools.report import table
from cute_logger.client import AsyncClient, OutcomeUnknown
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import RELEASE_0_10, command_of
from support.ports import free_ports
from support.processes import http
from support.seeds import SEED
from support.waiting import DEADLINE_S, until

from . import java
from .brokers import HOST
from .links import Link

pytestmark = [pytest.mark.beyond_sample, pytest.mark.timeout(3600)]

FAILOVERS: Final = 100
ABORT_SHARE: Final = 0.3
PARTITIONS: Final = 12
STUCK_S: Final = 50
"""Time after which a producer's call counts as stuck; less than Java's delivery timeout."""
OUTCOMES: Final = ("committed", "aborted", "had to abort", "fatal errors")


class Violation(AssertionError):
    """A transaction is torn, lost, doubled, reordered or stuck, or an aborted one is stored."""


class ClientError(Exception):
    """An error that a library raised."""


class Producer:
    """A process with the commands of `transact.py`, and the check of its topic."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, random: Random) -> None:
        self.name = name
        self.outcomes = Counter[str]()
        self._process = process
        self._random = random
        self._unchecked: list[tuple[list[str], bool]] = []
        """The values of each transaction that may be stored, and whether it must be."""
        self._offset = 0

    async def _call(self, command: str) -> None:
        self._process.stdin.write(f"{command}\n".encode())
        try:
            response = await asyncio.wait_for(self._process.stdout.readline(), STUCK_S)
        except TimeoutError:
            raise Violation(f"{self.name}: `{command}` is stuck for {STUCK_S} s") from None
        assert response, f"{self.name} exited"
        if response != b"ok\n":
            print(f"{self.name}: `{command}` raised {response.decode().strip()}")
            raise ClientError

    async def register(self) -> None:
        async def is_registered() -> bool:
            with suppress(ClientError):
                await self._call("init")
                return True
            return False

        await until(is_registered, f"the registration of {self.name}")

    async def transact(self, failover: asyncio.Event | None = None) -> None:
        """Send two records to each partition, usually on either side of the `failover`."""
        values = [f"{self.outcomes.total()}{part}" for part in "ab"]
        commits = self._random.random() >= ABORT_SHARE
        outcome = "committed" if commits else "aborted"
        try:
            await self._call("begin")
            await self._call(values[0])
            if failover is not None and self._random.random() < 0.8:
                await failover.wait()
            await asyncio.sleep(self._random.uniform(0, 0.05))
            await self._call(values[1])
            await self._call("commit" if commits else "abort")
        except ClientError:
            outcome = await self._recover()
        self.outcomes[outcome] += 1
        if commits and outcome != "had to abort":
            self._unchecked.append((values, outcome == "committed"))

    async def _recover(self) -> str:
        try:
            await self._call("abort")
        except ClientError:
            await self.register()
            return "fatal errors"
        return "had to abort"

    async def check(self, log: AsyncClient) -> None:
        """Raise Violation unless each partition has gained exactly the committed records."""
        stored = {}
        for number in range(PARTITIONS):
            stream = f"{self.name}@{number}"
            records = log.read_iter(stream, self._offset, consistency="linearizable")
            stored[stream] = [record.value.decode() async for record in records]
        expected = []
        for values, is_committed in self._unchecked:
            if is_committed or values[0] in stored[f"{self.name}@0"]:
                expected += values
        if wrong := {stream: values for stream, values in stored.items() if values != expected}:
            raise Violation(f"expected {expected} at offset {self._offset}, got {wrong}")
        self._offset += len(expected)
        self._unchecked.clear()


class Campaign:
    def __init__(self, folder: Path, prefix: tuple[str, ...]) -> None:
        self._random = Random(SEED)
        self._ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
        advertised = ",".join(f"{node}={HOST}:{port}" for node, port in self._ports.items())
        self._cluster = ProcessCluster(
            folder,
            settings=("--kafka-advertise", advertised),
            sites=dict.fromkeys(self._ports, Site(HOST, folder, prefix)),
        )
        self._links = {node: Link(port) for node, port in self._cluster.http.items()}
        self._log = AsyncClient(self._cluster.urls, timeout=DEADLINE_S)
        self._producers: list[Producer] = []
        self._failovers = Counter[str]()
        self._stack = AsyncExitStack()

    async def run(self) -> None:
        async with self._stack:
            await self._start()
            self._stack.callback(self._report)
            while self._failovers.total() < FAILOVERS:
                await self._transact()
                await self._transact_through_failover()
                await asyncio.gather(*(producer.check(self._log) for producer in self._producers))
        for producer in self._producers:
            assert producer.outcomes["committed"] >= FAILOVERS, f"{producer.name} seldom commits"

    async def _start(self) -> None:
        for node, link in self._links.items():
            server = await asyncio.start_server(link.serve, HOST, self._ports[node])
            self._stack.callback(server.close)
            self._stack.push_async_callback(link.wait_closed)
        self._cluster.start()
        self._stack.push_async_callback(asyncio.to_thread, self._cluster.stop)
        await self._cluster.leader()
        await self._stack.enter_async_context(self._log)
        python = [sys.executable, str(Path(__file__).with_name("transact.py"))]
        source = Path(__file__).with_name("Transact.java")
        await self._start_producer("java", java.compiled(source, profile="broker"))
        await self._start_producer("librdkafka", python)
        await self._start_producer("aiokafka", python)

    async def _start_producer(self, name: str, command: Sequence[str]) -> None:
        await self._log.create_stream(name, partitions=PARTITIONS)
        servers = ",".join(f"{HOST}:{port}" for port in self._ports.values())
        with (self._cluster.folder / f"{name}.log").open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *command, name, servers, str(PARTITIONS), stdin=PIPE, stdout=PIPE, stderr=log
            )
        self._stack.push_async_callback(process.communicate)
        self._stack.callback(process.kill)
        producer = Producer(name, process, Random(self._random.random()))
        await producer.register()
        self._producers.append(producer)

    async def _transact(self, failover: asyncio.Event | None = None) -> None:
        await asyncio.gather(*(producer.transact(failover) for producer in self._producers))

    async def _transact_through_failover(self) -> None:
        """Let the producers learn of the next leader while their requests to this one are late."""
        random, leader = self._random, await self._cluster.leader()
        link, failover = self._links[leader], asyncio.Event()
        if random.random() < 0.6:
            link.hold("Metadata")  # librdkafka asks the leader, on the connection of its batches
            await asyncio.sleep(0.35)
        link.hold(*random.choices(["Produce", "EndTxn", "AddPartitionsToTxn"], [8, 1, 1]))
        transacting = asyncio.create_task(self._transact(failover))
        await asyncio.sleep(0.2)
        if random.random() < 0.15:  # this leader stores the batches, but the responses are lost
            link.disconnect_waiting()
            link.release()
        await self._replace(leader)
        link.release("Metadata")
        await asyncio.sleep(0.5)
        failover.set()
        if random.random() < 0.15:
            link.disconnect_waiting()
        await asyncio.sleep(random.uniform(0.1, 0.5))
        link.release()
        await transacting

    async def _replace(self, leader: str) -> None:
        cluster = self._cluster
        other = self._random.choice([node for node in cluster.http if node != leader])
        (kind,) = self._random.choices(["freeze", "transfer", "kill"], [10, 9, 1])

        async def is_replaced() -> bool:
            _, status, _ = await http("GET", f"{cluster.url(other)}/v1/cluster")
            return status.get("leader") not in (None, leader)

        if kind == "freeze":
            cluster.signal(signal.SIGSTOP, leader)
            await until(is_replaced, "another leader")
            cluster.signal(signal.SIGCONT, leader)
        elif kind == "kill":
            cluster.kill(leader)
            await until(is_replaced, "another leader")
            cluster.start(leader)
        else:
            with suppress(OutcomeUnknown):  # on a busy machine another node may win
                await self._log.transfer_leadership(other)
        if await cluster.leader() != leader:
            self._failovers[kind] += 1
            print(f"failover {self._failovers.total()}: {kind} of {leader}", flush=True)

    def _report(self) -> None:
        delayed = sum(link.delayed_count for link in self._links.values())
        print(f"failovers: {dict(self._failovers)}; delayed requests: {delayed}")
        rows = [
            [producer.name, *(str(producer.outcomes[outcome]) for outcome in OUTCOMES)]
            for producer in self._producers
        ]
        print(table(["client", *OUTCOMES], rows))


async def test_transactions_are_exact_through_failovers(tmp_path: Path) -> None:
    await Campaign(tmp_path, ()).run()


async def test_release_that_accepts_overtaking_batches_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(
        Violation, match=r"expected .* got|java: `(commit|abort)` is stuck"
    ) as violation:
        await Campaign(tmp_path, command_of(RELEASE_0_10)).run()
    print(violation.value)
