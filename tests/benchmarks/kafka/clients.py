"""Run real Kafka clients that produce, copy and consume records while nodes fail.

Each client is a program `with_NAME` in this folder. It does the following concurrently:

- It sends the numbers from standard input to a topic, and prints
  `sent N` once N is acknowledged.
- It copies them to a second topic in transactions, unless it runs without transactions.
- It consumes the last of these topics in a group, prints `seen N`, and commits.

Some clients also print `joined 0` when their first consumer is assigned partitions, and `read N`
for each record that an additional plain consumer gets from the first topic.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from benchmarks.tools import report
from benchmarks.tools.trial import Trial
from campaigns.kafka import java
from campaigns.kafka.brokers import servers_of
from cute_logger import Client
from cute_logger.testing import CuteCluster
from support.waiting import until_blocking

FOLDER: Final = Path(__file__).parent
CLIENTS: Final[Mapping[str, Sequence[str]]] = {
    # program, script, topic for copies
    "confluent-kafka": (sys.executable, "with_confluent_kafka.py", "copies"),
    "confluent-kafka-848": (sys.executable, "with_confluent_kafka.py", "copies"),
    "aiokafka": (sys.executable, "with_aiokafka.py", "copies"),
    "kafka-python": (sys.executable, "with_kafka_python.py"),
    "kafkajs": ("node", "with_kafkajs.js", "copies"),
    "kafkajs-defaults": ("node", "with_kafkajs_defaults.js"),
    "FastStream": (sys.executable, "with_faststream.py"),
    "kcat": ("sh", "with_kcat.sh"),
    "Java": ("java", "with_java.java", "copies"),
    "Java-848": ("java", "with_java.java", "copies"),
    "franz-go": ("go", "with_go"),
    "sarama": ("go", "with_go"),
    "kafka-go": ("go", "with_go"),
}
"""Each client's interpreter, script and, if it uses transactions, the topic that it copies to.

Names that end in -848 use Kafka's new consumer group protocol (KIP-848).
"""
NEEDED: Final[Mapping[str, str]] = {"node": "npm", "sh": "kcat", "java": "mvn", "go": "go"}
"""The external program that the clients of each interpreter need."""
NOT_IDEMPOTENT: Final = ("kafkajs-defaults", "sarama", "kafka-go")
"""Clients whose producers may repeat and reorder records with their default settings."""
FAULTS: Final = ("kill", "cut-off", "restart", "hosts-off")
OUTAGE_S: Final = 25.0
"""Duration of the fault `hosts-off`; below the clients' request timeouts."""
MUST_BE_0: Final = ("topics with one lost, doubled or moved", "never seen")
NODE_MODULES: Final = report.BUILD / "node_modules"
KAFKAJS_VERSION: Final = "2.2.4"
BACKLOG_MAX: Final = 1000
"""Stop feeding a client while this many numbers are unconsumed, so that a slow one catches up."""
START_S: Final = 300.0
"""Timeout for every client to consume its first number."""
PATIENCE_S: Final = 120.0
"""Timeout for a client that makes no progress."""
SELDOM_S: Final = 10.0
"""If kills are less than this many seconds apart, librdkafka's reconnect backoff must be capped."""


class Told:
    """Counts how often a client printed each number, and tracks the longest gap between two."""

    def __init__(self) -> None:
        self.numbers = Counter[int]()
        self.longest_gap_s = 0.0
        self._at: float | None = None

    def hear(self, number: int) -> None:
        now = time.monotonic()
        self.numbers[number] += 1
        self.longest_gap_s = max(self.longest_gap_s, now - (self._at or now))
        self._at = now


class Work:
    """Runs one client program until `close`, feeding it numbers and collecting its output."""

    def __init__(self, name: str, cluster: CuteCluster, every_s: float, rate: int) -> None:
        _, _, *others = CLIENTS[name]
        self._is_idempotent, self._pause_s = name not in NOT_IDEMPOTENT, 1 / rate
        self.has_exited = False
        self.topics = [f"{name}-{topic}" for topic in ("numbers", *others)]
        for topic in self.topics:
            cluster.client().create_stream(topic)
        self.sent, self.read, self.seen, self.joined = Told(), Told(), Told(), Told()
        self.troubles: list[str] = []
        """Output lines other than progress reports, such as errors."""
        self.count = 0
        often = "yes" if every_s < SELDOM_S else ""
        protocol = "consumer" if name.endswith("-848") else "classic"
        settings = {"NODES_DIE_OFTEN": often, "GROUP_PROTOCOL": protocol}
        self._process = subprocess.Popen(
            [*_command_of(name), servers_of(cluster.urls), *self.topics],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=os.environ | {"NODE_PATH": str(NODE_MODULES)} | settings,
            start_new_session=True,
        )
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=each) for each in (self._feed, self._hear)]
        for thread in self._threads:
            thread.start()

    def _feed(self) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError), self._process.stdin as numbers:
            while not self._is_over.wait(self._pause_s):
                # Until its consumer has joined, a few numbers are enough.
                if self.count - len(self.seen.numbers) >= (
                    BACKLOG_MAX if self.seen.numbers else 100
                ):
                    continue
                numbers.write(f"{self.count:0100}\n")
                numbers.flush()
                self.count += 1

    def _hear(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                word, _, rest = line.partition(" ")
                if word in ("sent", "read", "seen", "joined"):
                    getattr(self, word).hear(int(rest))
                else:
                    self.troubles.append(line.strip())
        self.has_exited = not self._is_over.is_set()

    def stop_feeding(self) -> None:
        self._is_over.set()

    def wait_until_all_seen(self) -> None:
        """Wait until the client has consumed all numbers, or makes no progress for `PATIENCE_S`."""
        self._threads[0].join(PATIENCE_S)
        before, deadline = -1, 0.0
        while len(self.seen.numbers) < self.count and (
            before != len(self.seen.numbers) or time.monotonic() < deadline
        ):
            if before != len(self.seen.numbers):
                before, deadline = len(self.seen.numbers), time.monotonic() + PATIENCE_S
            time.sleep(0.05)

    def close(self) -> None:
        """Kill the client's processes."""
        self.stop_feeding()
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        for thread in self._threads:
            thread.join()

    def judge(self, log: Client) -> dict[str, float]:
        """Compare the topics with the numbers sent; return the client's row of the report."""
        wrong = lost = repeated = 0
        for topic in self.topics:
            records = log.read_iter(topic, consistency="linearizable")
            values = [int(record.value or b"") for record in records]
            stored = set(values)
            lost += len(self.sent.numbers.keys() - stored)
            repeated += len(values) - len(stored)
            wrong += (values if self._is_idempotent else sorted(stored)) != [*range(self.count)]
        gap_s = round(self.read.longest_gap_s, 2)
        read = {"longest without one read, s": gap_s} if self.read.numbers else {}
        return {
            "numbers": self.count,
            "topics with one lost, doubled or moved": wrong,
            "acknowledged but missing": lost,
            "stored again": repeated,
            "exited": int(self.has_exited),
            "never seen": self.count - len(self.seen.numbers),
            "seen again": self.seen.numbers.total() - len(self.seen.numbers),
            "joined again": max(0, self.joined.numbers.total() - 1),
            "errors handled": sum(line.startswith("again") for line in self.troubles),
            "longest without an acknowledgement, s": round(self.sent.longest_gap_s, 2),
            "longest without one seen, s": round(self.seen.longest_gap_s, 2),
        } | read


def _command_of(name: str) -> list[str]:
    """Return the command of a client, after downloading and compiling what it needs."""
    program, script, *_ = CLIENTS[name]
    if program == "java":
        return java.command(FOLDER / script)
    if program == "go":
        build = ["go", "build", "-gcflags=all=-N -l", "-o", report.BUILD / script]  # unoptimized
        subprocess.run(
            build, cwd=FOLDER / script, env=os.environ | {"CGO_ENABLED": "0"}, check=True
        )
        return [str(report.BUILD / script), name]
    return [program, str(FOLDER / script)]


def available(*, slow: bool = False) -> list[str]:
    """Return the names of the clients that can run here, and install kafkajs if it is one.

    `slow` includes those in Java and Go, whose first start takes a minute, and kafkajs with its
    defaults, whose failover does.
    """
    names = [
        name
        for name, (program, *_) in CLIENTS.items()
        if shutil.which(NEEDED.get(program, program))
        and (slow or not (program in ("java", "go") or name == "kafkajs-defaults"))
    ]
    if "kafkajs" in names:
        _install_kafkajs()
    return names


def _install_kafkajs() -> None:
    """Install kafkajs only once: a second run of npm could replace files that
    another test is using."""
    report.BUILD.mkdir(exist_ok=True)
    with (report.BUILD / "npm.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (NODE_MODULES / "kafkajs").exists():
            options = ["--silent", "--no-audit", "--no-fund", "--prefix", str(report.BUILD)]
            subprocess.run(["npm", "install", *options, f"kafkajs@{KAFKAJS_VERSION}"], check=True)


def _inject(cluster: CuteCluster, fault: str, works: Mapping[str, Work]) -> None:
    """Inject one of `FAULTS`, and undo it."""
    leader = cluster.leader
    if fault == "kill":
        cluster.restart(cluster.kill_leader())
    elif fault == "restart":
        for node in cluster.nodes:
            cluster.restart(node)
    elif fault == "cut-off":
        cluster.partition([leader])
        # kafka-go asks random nodes for the leader, and backs off for long after a wrong one.
        due = {work: work.count + 1 for name, work in works.items() if name != "kafka-go"}
        until_blocking(lambda: all(number in work.seen.numbers for work, number in due.items()))
        cluster.heal()
    else:
        for node in set(cluster.nodes) - {leader}:
            cluster.pause(node)
        time.sleep(OUTAGE_S)
        cluster.heal()


def survive(
    cluster: CuteCluster,
    names: Sequence[str],
    *,
    kills: int,
    every_s: float,
    fault: str = "kill",
    rate: int = 100,
) -> dict[str, Work]:
    """Run the clients concurrently, each with `rate` numbers a second, through `kills` faults."""
    assert fault in FAULTS, f"expected one of {FAULTS}, got {fault}"
    with ExitStack() as stack:
        works = {
            name: stack.enter_context(closing(Work(name, cluster, every_s, rate))) for name in names
        }
        until_seen(works.values())
        for _ in range(kills):
            due = time.monotonic() + every_s
            _inject(cluster, fault, works)
            time.sleep(max(0.0, due - time.monotonic()))
        for work in works.values():
            work.stop_feeding()
        for work in works.values():
            work.wait_until_all_seen()
    return works


def until_seen(works: Collection[Work]) -> None:
    """Wait until every client has consumed a record, so that each fault meets a working client."""
    deadline = time.monotonic() + START_S
    while not all(work.seen.numbers for work in works) and time.monotonic() < deadline:
        time.sleep(0.05)
    silent = {work.topics[-1]: work.troubles for work in works if not work.seen.numbers}
    assert not silent, f"nothing consumed in {START_S:.0f} s: {silent}"


def kafka_clients(
    trial: Trial,
    kills: int = 6,
    every_s: float = 5.0,
    only: str = "",
    fault: str = "kill",
    rate: int = 100,
) -> None:
    """Run Kafka clients concurrently while nodes fail.

    `fault` is `kill` or `cut-off` for the leader, a rolling `restart`, or `hosts-off`, which
    freezes both followers. Each client sends `rate` numbers a second, copies them in transactions
    if it can, and consumes them in a group. Each number must be stored and consumed, and those of
    idempotent producers must be stored once and in order.
    """
    names = only.split(",") if only else available(slow=True)
    with CuteCluster(trial.folder / "cluster") as cluster:
        works = survive(cluster, names, kills=kills, every_s=every_s, fault=fault, rate=rate)
        judged = {name: work.judge(cluster.client()) for name, work in works.items()}
    for name, found in judged.items():
        print(*works[name].troubles, sep="\n", file=sys.stderr)
        trial.note(name, found)
        for figure in MUST_BE_0:
            trial.expect(not found[figure], f"{name}, {figure}: {found[figure]}")
