"""Three nodes beside three brokers of Apache Kafka, measured with Kafka's Java client."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
)

from benchmarks.figures import OURS, check_idle, publish_table, table_of
from benchmarks.tools.processes import rss_mib_of
from benchmarks.tools.trial import Trial
from campaigns.kafka import java
from campaigns.kafka.brokers import SMALL, apache_kafka, servers_of
from cute_logger.testing.cluster import ProcessCluster
from support.waiting import until_blocking


class Load(NamedTuple):
    kind: str
    """One of the loads of `Loads.java`."""
    value_bytes: int
    partitions: int = 1


ROWS = {
    "batches of 100 B records, records/s": Load("batches", 100),
    "batches of 100 B records to 12 partitions, records/s": Load("batches", 100, 12),
    "batches of 1 KB records, records/s": Load("batches", 1000),
    "batches of 1 KB records to 12 partitions, records/s": Load("batches", 1000, 12),
    "batches of 1 KB records, 256 KiB each, records/s": Load("large-batches", 1000),
    "one 1 KB record at a time, records/s": Load("single", 1000),
    "16 such writers, records/s": Load("writers", 1000),
    "16 such writers to 12 partitions, records/s": Load("writers", 1000, 12),
    "read 100 B records, records/s": Load("read", 100),
    "read 1 KB records, records/s": Load("read", 1000),
    "read 1 KB records from 12 partitions, records/s": Load("read", 1000, 12),
    "transactions of 12 records, commits/s": Load("transactions", 100),
    "transactions of 12 records to 12 partitions, commits/s": Load("transactions", 100, 12),
    "offset commits, one at a time, commits/s": Load("commits", 0),
    "offset commits, 100 in flight, commits/s": Load("pipelined-commits", 0),
}
FSYNCING = "Kafka with fsync"
FLUSH_MESSAGES = {OURS: None, FSYNCING: 1, "Kafka's defaults": 2**63 - 1}
"""The table's columns, with their value of `flush.messages`."""
BROKER_JVM = ("-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20")
"""The heap and collector that Kafka's start script selects."""
INTERNAL_TOPICS = {"__consumer_offsets", "__transaction_state"}


class Nodes:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        folder.mkdir()
        self._cluster = ProcessCluster(folder)
        stack.callback(self._cluster.stop)
        self._cluster.start()
        asyncio.run(self._cluster.leader())
        self.servers = servers_of(self._cluster.urls)

    def pids(self) -> list[int]:
        return [process.pid for process in self._cluster.processes.values()]

    @contextmanager
    def killing_leader(self, topic: str) -> Iterator[Callable[[], None]]:
        """Yield a function that kills the topic's leader, and restart that leader afterwards."""
        leader = asyncio.run(self._cluster.leader())
        yield lambda: self._cluster.kill(leader)
        self._cluster.start(leader)
        asyncio.run(self._cluster.leader())


class Kafka:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        settings = SMALL | {"log.segment.delete.delay.ms": 0}
        self._stack, self._folder = stack, folder
        self._brokers = stack.enter_context(apache_kafka(folder, 3, settings, BROKER_JVM))
        self.servers = self._brokers.servers

    def pids(self) -> list[int]:
        return [process.pid for process in self._brokers.processes]

    @contextmanager
    def killing_leader(self, topic: str) -> Iterator[Callable[[], None]]:
        admin, processes = admin_of(self.servers), self._brokers.processes
        index = wait_for_replicas(admin, topic) - 1
        yield processes[index].kill
        again = java.running(processes[index].args, self._folder / "restarted.log")
        processes[index] = self._stack.enter_context(again)
        wait_for_replicas(admin, topic)


class JavaClient:
    def __init__(self, stack: ExitStack, log: Path) -> None:
        command = java.command(Path(__file__).with_name("Loads.java"), options=("-Xms1G",))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._log, errors = log, stack.enter_context(log.open("wb"))
        self._process = stack.enter_context(
            subprocess.Popen(command, **pipes, stderr=errors, text=True)
        )
        stack.callback(self._process.kill)

    def start(self, load: Load, servers: str, topic: str, seconds: float) -> None:
        os.sync()  # what Kafka left in the page cache must not delay the fsyncs of this load
        words = load.kind, servers, topic, load.partitions, load.value_bytes, seconds
        print(*words, file=self._process.stdin, flush=True)
        self._read_line()

    def result(self) -> float:
        return float(self._read_line())

    def run(self, load: Load, servers: str, topic: str, seconds: float = 0) -> float:
        self.start(load, servers, topic, seconds)
        return self.result()

    def _read_line(self) -> str:
        line = self._process.stdout.readline()
        assert line, f"the client exited: {self._log.read_text()[-3000:]}"
        return line


def kafka_brokers(
    trial: Trial,
    rounds: int = 3,
    warm_ups: int = 4,
    seconds: float = 2.0,
    kills: int = 3,
    write: int = 1,
    only: str = "",
) -> None:
    """Compare three nodes with three Kafka brokers, with and without `flush.messages=1`.

    The systems take each load in random order, after `warm_ups` rounds that do not count. With
    `--write 1`, RESULTS.md is updated; that needs an idle machine. `--only read` measures only
    the rows that begin with that word, and leaves the page unchanged.
    """
    rows = {row: load for row, load in ROWS.items() if row.startswith(only)}
    if not rows:
        raise SystemExit(f"no row begins with {only!r}")
    if not java.is_installed():
        raise SystemExit("this benchmark needs Java 25 and Maven")
    is_published = write and not only
    if is_published:
        check_idle()
    with ExitStack() as stack:
        systems = dict.fromkeys(FLUSH_MESSAGES, Kafka(stack, trial.folder / "kafka"))
        systems[OURS] = Nodes(stack, trial.folder / "nodes")
        client = JavaClient(stack, trial.folder / "client.log")

        @cache
        def filled_topic(servers: str, load: Load) -> str:
            topic = create_topic(servers, load.partitions, None)
            client.run(load._replace(kind="fill"), servers, topic)
            return topic

        def rate(name: str, load: Load) -> float:
            servers = systems[name].servers
            if load.kind == "read":
                return client.run(load, servers, filled_topic(servers, load), seconds)
            with temporary_topic(servers, load.partitions, FLUSH_MESSAGES[name]) as topic:
                return client.run(load, servers, topic, seconds)

        warm_up = Trial(trial.folder)
        for results in warm_ups * [warm_up] + rounds * [trial]:
            print("Warming up:" if results is warm_up else "Measuring:")
            for row, load in rows.items():
                rates = {name: rate(name, load) for name in random.sample([*systems], len(systems))}
                results.note(row, {name: rates[name] for name in systems})
        if not only:
            note_memory_and_pauses(trial, client, systems, kills)
    if is_published:
        publish_table("kafka", table_of(trial.rounds))


def note_memory_and_pauses(
    trial: Trial, client: JavaClient, systems: dict[str, Nodes | Kafka], kills: int
) -> None:
    memory = {name: rss_mib_of(system.pids()) for name, system in systems.items()}
    trial.note("memory of the three servers after these loads, MiB", memory)
    for _ in range(kills):
        pauses = {name: pause_s(client, systems[name], FLUSH_MESSAGES[name]) for name in systems}
        trial.note("producer's pause after `kill -9` of the leader, s", pauses)


def pause_s(client: JavaClient, system: Nodes | Kafka, flush_messages: int | None) -> float:
    with (
        temporary_topic(system.servers, 1, flush_messages) as topic,
        system.killing_leader(topic) as kill,
    ):
        client.start(Load("pause", 1000), system.servers, topic, seconds=3)
        time.sleep(1)
        kill()
        return client.result()


def admin_of(servers: str) -> AdminClient:
    return AdminClient({"bootstrap.servers": servers, "log_level": 0})


def create_topic(servers: str, partitions: int, flush_messages: int | None) -> str:
    """Return a new topic's name. Kafka's internal topics get the same `flush.messages`."""
    admin, topic = admin_of(servers), f"load-{time.time_ns()}"
    config = {"flush.messages": str(flush_messages)} if flush_messages else {}
    admin.create_topics([NewTopic(topic, partitions, 3, config=config)])[topic].result()
    if not config:
        return topic
    for internal in INTERNAL_TOPICS.intersection(admin.list_topics().topics):
        entries = [
            ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
            for name, value in config.items()
        ]
        resource = ConfigResource("topic", internal, incremental_configs=entries)
        admin.incremental_alter_configs([resource])[resource].result()
    return topic


@contextmanager
def temporary_topic(servers: str, partitions: int, flush_messages: int | None) -> Iterator[str]:
    yield (topic := create_topic(servers, partitions, flush_messages))
    admin = admin_of(servers)
    admin.delete_topics([topic])[topic].result()


def wait_for_replicas(admin: AdminClient, topic: str) -> int:
    """Wait until three replicas of the topic's first partition are in sync; return its leader."""
    partitions = {}

    def are_in_sync() -> bool:
        time.sleep(0.2)
        if found := admin.list_topics().topics.get(topic):
            partitions.update(found.partitions)
        return bool(partitions) and len(partitions[0].isrs) == 3

    until_blocking(are_in_sync)
    return partitions[0].leader
