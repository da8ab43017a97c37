"""The servers of a case, ours or Apache Kafka's, and the events that happen to them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Final, Protocol

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from campaigns.kafka.brokers import HOST, SMALL, Brokers
from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster
from support.processes import PATIENT
from support.waiting import DEADLINE_S

from .cases import Case
from .owners import HEARTBEAT_S, OWNERS, SESSION_S

BROKER_SETTINGS: Final = SMALL | {
    "group.min.session.timeout.ms": SESSION_S * 1000,
    "group.consumer.min.session.timeout.ms": SESSION_S * 1000,
    "group.consumer.session.timeout.ms": SESSION_S * 1000,
    "group.consumer.min.heartbeat.interval.ms": HEARTBEAT_S * 1000,
    "group.consumer.heartbeat.interval.ms": HEARTBEAT_S * 1000,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 1000,
}
_NODE_SETTINGS: Final = (
    *PATIENT,
    f"--kafka-session-timeout={SESSION_S}s",
    f"--kafka-heartbeat-interval={HEARTBEAT_S}s",
)


class Servers(Protocol):
    """Servers with the topics NAME-in and NAME-out, of one partition each."""

    name: str
    ports: list[int]
    """The clients' ports of all present and future servers."""

    def members(self) -> list[int]:
        """Return the ports of the present servers."""

    async def leader_port(self) -> int:
        """Return the port of the server that leads NAME-in."""

    async def append(self, numbers: Iterable[int], key: bytes | None) -> None:
        """Append to NAME-in."""

    async def read(self) -> list[Record]:
        """Return all committed records of NAME-out."""

    async def undergo(self, event: str) -> None:
        """Cause one of `EVENTS` other than `nothing`, and wait until all servers serve again."""


class Nodes:
    """Three nodes, and three more that can replace them."""

    name = "app"

    def __init__(self, folder: Path, case: Case) -> None:
        cluster = self._cluster = ProcessCluster(folder, 6, _NODE_SETTINGS)
        if "new-names" in case.details:
            for table in cluster.http, cluster.raft, cluster.sites:
                for number in 1, 2, 3:
                    table[f"new-{number}"] = table.pop(f"n{number + 3}")
        self._members, self._spares = [*cluster.http][:3], [*cluster.http][3:]
        cluster.initial_members = [*self._members]
        self.ports = [*cluster.http.values()]
        self.log = AsyncClient(cluster.urls, timeout=DEADLINE_S)

    @classmethod
    @asynccontextmanager
    async def running(cls, folder: Path, case: Case) -> AsyncIterator[Nodes]:
        nodes = cls(folder, case)
        try:
            nodes._cluster.start(*nodes._members)
            await nodes._cluster.leader()
            async with nodes.log:
                for suffix in "in", "out":
                    await nodes.log.create_stream(f"{cls.name}-{suffix}")
                yield nodes
        finally:
            nodes._cluster.kill(*nodes._cluster.processes)

    def members(self) -> list[int]:
        return [self._cluster.http[name] for name in self._members]

    async def leader_port(self) -> int:
        return self._cluster.http[await self._cluster.leader()]

    async def append(self, numbers: Iterable[int], key: bytes | None) -> None:
        await self.log.produce(f"{self.name}-in", [Record(b"%d" % each, key) for each in numbers])

    async def read(self) -> list[Record]:
        records = self.log.read_iter(f"{self.name}-out", consistency="linearizable")
        return [record async for record in records]

    async def undergo(self, event: str) -> None:
        cluster, leader = self._cluster, await self._cluster.leader()
        followers = [name for name in self._members if name != leader]
        if event == "transfer":
            for name in followers[0], leader:
                await self.log.transfer_leadership(name)
        elif event == "replacement":
            for old in *followers, leader:
                await self._replace(old, self._spares.pop(0))
        elif event == "failover":
            cluster.kill(leader)
            await cluster.leader()
            cluster.start(leader)
        else:
            cluster.kill(*self._members)
            cluster.start(*self._members)
        await cluster.leader()

    async def _replace(self, old: str, new: str) -> None:
        self._cluster.start(new)
        await self.log.add_member(new, f"{HOST}:{self._cluster.raft[new]}", "voter")
        self._members = [*(name for name in self._members if name != old), new]
        await self.log.remove_member(old)
        self._cluster.kill(old)
        self.ports.remove(self._cluster.http[old])


class ApacheKafka:
    """New topics on brokers that outlast the case, because they start slowly."""

    def __init__(self, brokers: Brokers) -> None:
        self.name = f"app{time.monotonic_ns()}"
        self.ports = brokers.ports
        self._brokers = brokers
        self._at = {"bootstrap.servers": brokers.servers, "log_level": 0}
        self._at["reconnect.backoff.max.ms"] = 500
        self._producer = Producer(self._at | {"enable.idempotence": True})
        self._consumer = Consumer(self._at | {"group.id": "check", "enable.auto.commit": False})
        self._results: list[Record] = []

    @staticmethod
    def can_run(case: Case, count: int) -> bool:
        """Return whether `count` brokers can have the case's event, and get its request.

        Since Kafka 4.0 only librdkafka adds partitions and offsets to a transaction explicitly.
        """
        owner = OWNERS[case.owner]
        events = ("nothing", "restart", "failover") if count > 2 else ("nothing", "restart")
        is_sent = owner.program == "librdkafka" or not case.moment.endswith("ToTxn")
        return owner.is_kafka and case.event in events and is_sent

    @classmethod
    @asynccontextmanager
    async def running(cls, brokers: Brokers) -> AsyncIterator[ApacheKafka]:
        kafka = cls(brokers)
        with closing(kafka._consumer):
            admin = AdminClient(kafka._at)
            topics = [NewTopic(f"{kafka.name}-{suffix}", 1) for suffix in ("in", "out")]
            for created in admin.create_topics(topics).values():
                created.result(DEADLINE_S)
            kafka._consumer.assign([TopicPartition(f"{kafka.name}-out", 0, 0)])
            yield kafka

    def members(self) -> list[int]:
        return self.ports

    async def leader_port(self) -> int:
        topic = f"{self.name}-in"
        found = await asyncio.to_thread(self._producer.list_topics, topic, DEADLINE_S)
        return found.brokers[found.topics[topic].partitions[0].leader].port

    async def append(self, numbers: Iterable[int], key: bytes | None) -> None:
        for number in numbers:
            self._producer.produce(f"{self.name}-in", b"%d" % number, key)
        assert not await asyncio.to_thread(self._producer.flush, DEADLINE_S)

    async def read(self) -> list[Record]:
        messages = await asyncio.to_thread(self._consumer.consume, 1000, 0.2)
        self._results += [Record(each.value(), each.key()) for each in messages if not each.error()]
        return self._results

    async def undergo(self, event: str) -> None:
        ports = [await self.leader_port()] if event == "failover" else self.ports
        await asyncio.to_thread(self._brokers.restart, ports)
