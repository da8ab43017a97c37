"""A cluster of Apache Kafka on loopback, in which each broker is also a controller."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from confluent_kafka import KafkaException, Producer

from support.ports import free_ports
from support.waiting import until_blocking

from . import java

HOST: Final = "127.0.0.1"
SMALL: Final = {
    "group.initial.rebalance.delay.ms": 0,
    "log.cleaner.dedupe.buffer.size": 2**21,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
}
"""Settings that shorten the start of a broker and of its groups."""
_CLUSTER_ID: Final = "Y3V0ZS1sb2dnZXItdGVzdA"


class Brokers(NamedTuple):
    ports: list[int]
    processes: list[subprocess.Popen[bytes]]
    folder: Path
    stack: ExitStack
    """Kills the processes at the end."""

    @property
    def servers(self) -> str:
        return ",".join(f"{HOST}:{port}" for port in self.ports)

    def restart(self, ports: Sequence[int]) -> None:
        """Kill the brokers with these ports, start them again, and wait until all are listed."""
        places = [self.ports.index(port) for port in ports]
        for place in places:
            self.processes[place].kill()
            self.processes[place].wait()
        for place in places:
            start, log = self.processes[place].args, self.folder / f"broker-{place + 1}.log"
            self.processes[place] = self.stack.enter_context(java.running(start, log))
        until_blocking(lambda: _have_registered(self))


def servers_of(urls: Sequence[str]) -> str:
    """Return the `bootstrap.servers` of our own nodes."""
    return ",".join(url.removeprefix("http://") for url in urls)


@contextmanager
def apache_kafka(
    folder: Path,
    count: int = 1,
    settings: Mapping[str, object] = SMALL,
    options: Sequence[str] = java.FRUGAL,
) -> Iterator[Brokers]:
    """Run brokers with the ids 1 to `count`, and yield once all have registered."""
    folder.mkdir(exist_ok=True)
    brokers, controllers = Brokers(free_ports(count), [], folder, ExitStack()), free_ports(count)
    voters = ",".join(f"{number}@{HOST}:{port}" for number, port in enumerate(controllers, 1))
    shared = {
        "process.roles": "broker,controller",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": voters,
        "default.replication.factor": count,
        "offsets.topic.replication.factor": count,
        "transaction.state.log.replication.factor": count,
        "min.insync.replicas": count // 2 + 1,
        "transaction.state.log.min.isr": count // 2 + 1,
        **settings,
    }
    with brokers.stack as stack:
        for number, (port, controller) in enumerate(
            zip(brokers.ports, controllers, strict=True), 1
        ):
            own = {
                "node.id": number,
                "log.dirs": folder / f"broker-{number}",
                "listeners": f"PLAINTEXT://{HOST}:{port},CONTROLLER://{HOST}:{controller}",
            }
            file = folder / f"broker-{number}.properties"
            file.write_text("".join(f"{name}={value}\n" for name, value in (shared | own).items()))
            tool = ["kafka.tools.StorageTool", "format", "-t", _CLUSTER_ID, "-c", file]
            subprocess.run(
                java.command(*tool, profile="broker"), check=True, stdout=subprocess.DEVNULL
            )
            start = java.command("kafka.Kafka", file, profile="broker", options=options)
            brokers.processes.append(
                stack.enter_context(java.running(start, file.with_suffix(".log")))
            )
        until_blocking(lambda: _have_registered(brokers))
        yield brokers


def _have_registered(brokers: Brokers) -> bool:
    folder = brokers.folder
    assert all(each.poll() is None for each in brokers.processes), f"a broker exited: see {folder}"
    client = Producer({"bootstrap.servers": brokers.servers, "log_level": 0})
    with suppress(KafkaException):
        return len(client.list_topics(timeout=1).brokers) == len(brokers.ports)
    return False
