"""A cluster with each kind of stream and group, for tests of the commands that destroy something.

Import the fixtures `mixed_cluster` and `workload`, and parametrize the test with `seed`. Two
snapshots, around a command, show what it has really done.

| stream | kind | groups |
|---|---|---|
| shop-orders | three partitions; records grow | billing, kafka, partial (first partition only) |
| shop-prices | compacted | cache |
| shop-mails, shop-mails.dead | a queue with delayed jobs; its dead letters | mailer (workers) |
| shop-logs, shop-logs.positions | written by `cute ship` | |
| shop-bank… | written by an `eventsourcing` application | |

The group `view` reads the orders and the prices by a pattern.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

import pytest
from confluent_kafka import Consumer, TopicPartition
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate

from cute_logger.client import AsyncClient, GroupInfo, Record
from cute_logger.common.partitions import stored_name
from cute_logger.common.patterns import Patterns
from cute_logger.testing.cluster import ProcessCluster

from .command import Finished, cute, cute_here
from .processes import PATIENT
from .waiting import until

DAYS: Final = 30
"""Orders, prices and mails have one record for each of this many past days."""
VIEW: Final = "@shop-o*,shop-prices"

Place = tuple[str, int]
"""A partition and an offset."""


@dataclass(frozen=True)
class Snapshot:
    """The records of the cluster, and the subsets that somebody needs."""

    records: set[Place]
    pending: dict[str, set[Place]]
    """The records that each group has yet to process."""
    open_jobs: dict[str, set[Place]]
    open_letters: set[Place]
    current_values: set[Place]
    events: set[Place]


class Bank(Application):
    pass


@dataclass
class Workload:
    log: AsyncClient
    server: str
    random: Random

    async def cute(self, line: str, stdin: bytes = b"") -> Finished:
        return await cute_here(*shlex.split(line), stdin=stdin, CUTE_SERVER=self.server)

    async def snapshot(self) -> Snapshot:
        """Read everything, without using the counts that previews rely on."""
        indexes: dict[Place, int] = {}
        newest: dict[tuple[str, bytes], Place] = {}
        streams = {stored_name(each.name): each for each in await self.log.streams("shop-*")}
        page = await self.log.read_log_page("shop-*", limit=1000, consistency="linearizable")
        assert not page.more
        for record in page.records:
            place = record.stream, record.offset
            indexes[place] = record.index
            if "compact" in streams[stored_name(record.stream)].config["cleanup.policy"]:
                newest[record.stream, record.key] = place
        pending, open_jobs = {}, {}
        for group in await self.log.groups():
            pending[group.name] = _unread(group, indexes)
            if any(position.jobs for position in group.streams):
                jobs = await self.log.jobs("shop-mails", group.name)
                pending[group.name] &= {("shop-mails", job.offset) for job in jobs}
                open_jobs[group.name] = pending[group.name]
        dead = "shop-mails.dead"
        letters = await self.log.dead_letters(dead) if dead in streams else []
        return Snapshot(
            records={*indexes},
            pending=pending,
            open_jobs=open_jobs,
            open_letters={(dead, letter.offset) for letter in letters},
            current_values={*newest.values()},
            events={place for place in indexes if place[0].startswith("shop-bank")},
        )

    async def wait_for_retention(self) -> None:
        """Wait until a whole pass of retention has begun and ended."""

        async def is_empty() -> bool:
            probe = await self.log.stream("probe")
            return probe.log_start_offset == probe.high_watermark

        await self.log.create_stream("probe", {"retention.ms": 0})
        for _ in range(2):
            await self.log.produce("probe", "x")
            await until(is_empty, "a pass of retention")

    async def fill(self, folder: Path) -> None:
        await self._write_orders_and_prices()
        await self._work_on_mails()
        await asyncio.to_thread(self._commit_with_kafka)
        await asyncio.to_thread(self._save_aggregates)
        (file := folder / "shop.log").write_text("started\nstopped\n")
        shipped = await cute("ship", "shop-logs", str(file), "--create", CUTE_SERVER=self.server)
        assert shipped.code == 0, shipped.stderr

    async def _write_orders_and_prices(self) -> None:
        log, random = self.log, self.random
        orders = await log.create_stream("shop-orders", {"segment.bytes": "16KiB"}, partitions=3)
        await log.create_stream("shop-prices", {"cleanup.policy": "compact"})
        indexes = []
        for first in range(0, DAYS, 5):
            times = [_time_of(day) for day in range(first, first + 5)]
            size = 8000 if first == DAYS - 5 else 1700
            for name in orders.partitions:
                batch = [Record(random.randbytes(size), timestamp=time) for time in times]
                indexes.append((await log.produce(name, batch)).index)
            prices = [Record("9.90", f"a{random.randrange(20)}", timestamp=time) for time in times]
            await log.produce("shop-prices", prices)
        for name in orders.partitions:
            await log.commit_offset("billing", name, random.randrange(DAYS))
        await log.commit_offset("partial", "shop-orders@0", DAYS)
        await log.commit_offset("cache", "shop-prices", random.randrange(DAYS))
        await log.commit_offset("view", VIEW, random.choice(indexes))

    async def _work_on_mails(self) -> None:
        kinds = ["delayed", "bad", "good"] * (DAYS // 3)
        self.random.shuffle(kinds)
        await self.log.create_stream("shop-mails")
        await self.log.create_stream("shop-mails.dead")
        for day, kind in enumerate(kinds):
            delay = 86_400 if kind == "delayed" else None
            await self.log.produce("shop-mails", Record(kind, timestamp=_time_of(day)), delay=delay)
        options = {"attempts": 1, "dead_letters": "shop-mails.dead"}
        async with self.log.work("shop-mails", group="mailer", **options) as jobs:
            for _ in range(DAYS - kinds.count("delayed")):
                async with await anext(jobs) as job:
                    if job.value == b"bad":
                        job.reject("no such address")
        await self.log.dismiss("shop-mails.dead", [0, 1])

    def _commit_with_kafka(self) -> None:
        servers = self.server.replace("http://", "")
        consumer = Consumer({"bootstrap.servers": servers, "group.id": "kafka"})
        offsets = [TopicPartition("shop-orders", n, self.random.randrange(DAYS)) for n in range(3)]
        try:
            consumer.commit(offsets=offsets, asynchronous=False)
        finally:
            consumer.close()

    def _save_aggregates(self) -> None:
        settings = {"CUTE_SERVER": self.server, "CUTE_STREAM_PREFIX": "shop-"}
        bank = Bank(settings | {"PERSISTENCE_MODULE": "cute_logger.client.eventsourcing"})
        try:
            bank.save(Aggregate(), Aggregate())
        finally:
            bank.close()


def _time_of(day: int) -> str:
    """Return a time half a day away from any cut-off in whole days."""
    return f"-{24 * (DAYS - day) - 12}h"


def topic_of(partition: str) -> str:
    return partition.partition("@")[0]


def _unread(group: GroupInfo, indexes: dict[Place, int]) -> set[Place]:
    offsets = {position.stream: position.offset or 0 for position in group.streams}
    topics = {*map(topic_of, offsets)}
    unread = {
        (name, offset)
        for name, offset in indexes
        if topic_of(name) in topics and offset >= offsets.get(name, 0)
    }
    for pattern, last in offsets.items():
        if pattern.startswith("@"):
            matches = Patterns(pattern[1:]).match
            unread |= {place for place in indexes if matches(place[0]) and indexes[place] > last}
    return unread


@pytest.fixture(scope="module")
def mixed_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    settings = (*PATIENT, "--retention-period=200ms")
    cluster = ProcessCluster(tmp_path_factory.mktemp("mixed"), 3, settings)
    cluster.start()
    try:
        asyncio.run(cluster.leader())
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
async def workload(
    mixed_cluster: ProcessCluster, seed: int, tmp_path: Path
) -> AsyncIterator[Workload]:
    """The shared cluster, emptied and filled again."""
    async with AsyncClient(mixed_cluster.urls, read_from="leader") as log:
        for name in sorted({topic_of(each.name) for each in await log.streams("shop-*")}):
            await log.delete_stream(name)
        for group in await log.groups():
            await log.delete_group(group.name)
        workload = Workload(log, ",".join(mixed_cluster.urls), Random(seed))
        await workload.fill(tmp_path)
        yield workload
