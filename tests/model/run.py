"""One run: three real nodes, the model, and the seeded steps that change both."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from cute_logger.client import AsyncClient, OutcomeUnknown
from cute_logger.replication.engine.health.rollbacks import ROLLED_BACK
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute

from .contents import Contents
from .model import Content, Difference, Model, Partition, expect, require

DEADLINE_S = 240.0
"""Timeout for a step or a wait, long enough for a busy machine."""
SETTINGS = (
    *("--retention-period=100ms", "--compaction-period=100ms", "--cache-bytes=1MiB"),
    *("--wal-segment-bytes=1MiB", "--checkpoint-bytes=1MiB", "--kafka-session-timeout=30m"),
)
SUBSCRIBERS = "followers"
"""The Kafka group that subscribes to all topics."""
ALARMING = re.compile(r"Traceback| ERROR | CRITICAL |damage")
"""Log lines that no run may cause, because runs do not damage the nodes' files."""
DELETED_LOG = re.compile(r"write-ahead log (were deleted|is damaged.*the segment is missing)")


@dataclass(frozen=True)
class Operation:
    act: Callable[[Run], Awaitable[None]]
    weight: float
    is_retried: bool


OPERATIONS: dict[str, Operation] = {}
OBSERVERS: list[Callable[[Run], Any]] = []


def operation(weight: float = 1, *, is_retried: bool = False) -> Callable:
    """Register `async def act(run)`, which makes the same change to the cluster and the model.

    Every run performs it at least once, and more often according to its `weight`. `is_retried`
    means that its client retries with exactly-once semantics, so the leader may be killed while it
    is in flight.
    """

    def register(act: Callable[[Run], Awaitable[None]]) -> Callable:
        assert act.__name__ not in OPERATIONS
        OPERATIONS[act.__name__] = Operation(act, weight, is_retried)
        return act

    return register


def observer(manager: Callable[[Run], Any]) -> Callable:
    """Register an async context manager that is entered for the lifetime of each cluster."""
    OBSERVERS.append(manager)
    return manager


class Run:
    """The cluster under test, its model, and what operations share."""

    def __init__(self, seed: int, folder: Path, http: aiohttp.ClientSession) -> None:
        self.seed = seed
        self.folder = folder
        self.http = http
        self.random = Random(seed)
        """The current step's random generator,
        so that timing in one step does not affect later steps."""
        self.model = Model()
        self.contents = Contents(seed, self.model)
        self.notes: dict[str, Any] = {}
        """State that operations keep for later steps, each under its own key."""
        self.steps: list[str] = []
        self.counts = Counter[str]()
        """Counts of operations and notable events, which show what the runs have covered."""
        self.stall_s = 0.0
        self.cluster: ProcessCluster
        self.log: AsyncClient
        self.clusters: list[ProcessCluster] = []
        self._deadline: asyncio.Timeout
        self._serving = AsyncExitStack()
        self._observing = AsyncExitStack()

    # ---- choices

    def note(self, text: str) -> None:
        """Add a detail to the current step, for the report of a difference."""
        self.steps[-1] += f" | {text}"

    async def partition(self, fits: Callable[[Partition], object] = bool) -> Partition:
        """Choose a partition that `fits`; if none does, create a stream with default settings."""
        fitting = list(filter(fits, self.model.partitions))
        if not fitting:
            await self.create(f"plain-{len(self.model.history)}", {"segment.bytes": 16_384})
            fitting = self.model.partitions[-1:]
        chosen = self.random.choice(fitting)
        self.note(chosen.name)
        return chosen

    def some(self, partition: Partition) -> list[Content]:
        return self.contents.some(self.random, partition)

    def node(self) -> str:
        return self.random.choice(list(self.cluster.http))

    # ---- what many operations do

    async def create(self, topic: str, config: dict[str, Any], partitions: int = 1) -> None:
        self.note(f"create {topic} {config} in {partitions}")
        after = await self.applied_index()
        await self.log.create_stream(topic, config, partitions=partitions)
        self.model.add_partitions(topic, partitions, config, after)

    async def note_added_partitions(self, topic: str, count: int, after: int) -> None:
        """Add the partitions to the model, with the indexes and groups of all old ones."""
        old = self.model.topic(topic)
        self.model.add_partitions(topic, count, old[0].config, after)
        indexes = set.intersection(*(set(each.indexes.items()) for each in old))
        groups = set.intersection(*(set(each.offsets) for each in old))
        for new in self.model.topic(topic)[len(old) :]:
            new.indexes = dict(sorted(indexes))
            new.offsets = dict.fromkeys(sorted(groups), 0)
            # The model does not know whether a Kafka group's members have timed out.
            if await self.log.committed_offset(SUBSCRIBERS, new.name) is not None:
                new.offsets[SUBSCRIBERS] = 0

    async def append(self, partition: Partition, contents: list[Content], **options: Any) -> Any:
        name, records = self.model.name_of(partition), [content.record() for content in contents]
        try:
            receipt = await self.log.produce(name, records, **options)
        except OutcomeUnknown:
            if not self.model.is_recreated(partition):
                raise
            # It was not written here, or the next receipt has the wrong offset.
            receipt = await self.log.produce(name, records, **options)
        self.model.acknowledge(partition, contents, receipt)
        return receipt

    async def applied_index(self) -> int:
        """Return a Raft index that covers everything acknowledged so far, by any client."""
        page = await self.log.read_log_page("none", consistency="linearizable")
        return page.index

    async def cute(self, *words: object, stdin: bytes = b"") -> bytes:
        """Run the real command, which has to succeed, and return its output."""
        done = await cute(*map(str, words), stdin=stdin, CUTE_SERVER=",".join(self.cluster.urls))
        require(done.code == 0, f"cute {words} exited with {done.code}: {done.stderr[-2000:]}")
        return done.stdout

    # ---- the cluster

    def new_cluster(self) -> ProcessCluster:
        """Return a cluster that has not been started."""
        folder = self.folder / f"cluster-{len(self.clusters)}"
        folder.mkdir()
        varied = (
            f"--wal-retain-bytes={self.random.choice(['0', '128MiB'])}",
            f"--checkpoint-period={self.random.choice(['1s', '60s'])}",
        )
        self.clusters.append(ProcessCluster(folder, settings=SETTINGS + varied))
        return self.clusters[-1]

    async def enter(self, cluster: ProcessCluster) -> None:
        """Start the cluster, and use it for the next steps."""
        self.cluster = cluster
        cluster.start()
        await self.leader()
        self.log = AsyncClient(cluster.urls, timeout=DEADLINE_S / 2)
        await self._serving.enter_async_context(self.log)
        for manager in OBSERVERS:
            await self._observing.enter_async_context(manager(self))

    async def end_observers(self) -> None:
        """Stop the observers, which then check what they saw."""
        await self._observing.aclose()

    async def leave(self) -> None:
        """Finish with the cluster: end its observers, kill it, and check its metrics and logs."""
        await self.end_observers()
        await self._serving.aclose()
        await self.read_metrics(*self.cluster.http)
        self.kill(*self.cluster.http)
        alarms = self.log_lines(ALARMING)
        if self.counts["delete_write_ahead_logs"]:
            alarms = [line for line in alarms if not DELETED_LOG.search(line)]
        if self.counts["harm_location"]:  # `backup verify` reports that damage to the nodes
            alarms = [line for line in alarms if "backup_damaged" not in line]
        rollbacks = [line for line in alarms if ROLLED_BACK in line]
        if len(rollbacks) <= self.counts["roll_back_one_disk"]:  # any further one is a false alarm
            alarms = [line for line in alarms if ROLLED_BACK not in line]
        require(not alarms, "nodes logged:\n" + "\n".join(alarms[:10]))

    async def abandon(self, error: BaseException) -> None:
        """Stop everything that is still running after `error`."""
        for cluster in self.clusters:
            if cluster.processes:
                cluster.kill(*cluster.processes)
        await self._observing.__aexit__(type(error), error, error.__traceback__)
        await self._serving.aclose()

    async def leader(self) -> str:
        """Wait until all running nodes follow one leader, and return its name."""
        return await self.cluster.leader()

    def kill(self, *nodes: str) -> None:
        """Kill nodes with SIGKILL. Their metrics are lost, so call `read_metrics` first."""
        self.cluster.kill(*nodes)
        for node in nodes:
            del self.cluster.processes[node]

    async def read_metrics(self, *nodes: str) -> None:
        """Record the longest event loop stall; fail on any `cute_derived_work_errors_total`."""
        for node in nodes:
            async with self.http.get(f"{self.cluster.url(node)}/metrics") as response:
                families = text_string_to_metric_families(await response.text())
            for sample in (sample for family in families for sample in family.samples):
                if sample.name == "cute_event_loop_stall_seconds_max":
                    self.stall_s = max(self.stall_s, sample.value)
                elif sample.name == "cute_derived_work_errors_total":
                    expect(f"{node}: errors in {sample.labels}", sample.value, 0)

    def log_lines(self, pattern: re.Pattern[str]) -> list[str]:
        logs = (path.read_text(errors="replace") for path in self.folder.glob("cluster-*/*.log"))
        return [line for text in logs for line in text.splitlines() if pattern.search(line)]

    # ---- steps

    async def step(self, name: str, act: Callable[[Run], Awaitable[None]]) -> None:
        self.random = Random(f"{self.seed} {len(self.steps)}")
        self.steps.append(name)
        self.counts[name] += 1
        self.model.step_began_at = time.monotonic()
        try:
            async with asyncio.timeout(DEADLINE_S) as self._deadline, asyncio.TaskGroup() as tasks:
                watching = tasks.create_task(self._watch_nodes())
                await act(self)
                watching.cancel()
        except ExceptionGroup as error:
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            raise error from None
        self.note(f"{time.monotonic() - self.model.step_began_at:.2f} s")

    def renew_deadline(self) -> None:
        """Give the rest of the current step as much time as a new one."""
        self._deadline.reschedule(asyncio.get_running_loop().time() + DEADLINE_S)

    async def _watch_nodes(self) -> None:
        """Fail as soon as a node exits by itself: clients would retry until their deadline."""
        while True:
            for node, process in self.clusters[-1].processes.items() if self.clusters else ():
                if process.poll() is not None:
                    said = self.clusters[-1].log_of(node)[-1500:]
                    raise Difference(f"{node} exited with {process.returncode}:\n{said}")
            await asyncio.sleep(0.05)


async def eventually(check: Callable[[], Awaitable[None]]) -> None:
    """Repeat `check` until it stops raising Difference; re-raise the last one at the deadline."""
    deadline = time.monotonic() + DEADLINE_S / 2
    while True:
        try:
            return await check()
        except Difference:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.1)


async def listed(items: Any) -> list[Any]:
    return [item async for item in items]


def flattened(pages: Iterable[Any]) -> list[Any]:
    return [record for page in pages for record in page.records]
