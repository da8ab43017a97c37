"""Writers and a tail of a topic outlast the upgrade, a killed leader and added partitions."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import count
from pathlib import Path

from cute_logger import AsyncClient, Record, TxAppend
from cute_logger.common.partitioners import partition_of
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.processes import PATIENT
from support.releases import BY_VERSION, NEWEST
from support.waiting import DEADLINE_S, until

WAYS = "produce", "idempotent", "transact", "producer", "first"


class Programs:
    """One writer of each kind, and a tail. A record's value is its writer and its number."""

    def __init__(self, log: AsyncClient) -> None:
        self.log = log
        self.written = Counter[str]()
        self.seen: list[Record] = []
        self.is_stopping = False

    async def write(self, way: str) -> None:
        async with self.log.producer("t", batch_records=3) as producer:
            for n in count():
                if self.is_stopping:
                    return
                record = Record(f"{way} {n}", f"{way}-{n % 10}")
                if way == "producer":
                    await producer.send(record)
                elif way == "transact":
                    await self.log.transact([TxAppend("t", record)])
                else:
                    once = f"once-{n}" if way == "idempotent" else None
                    name = "t@0" if way == "first" else "t"
                    await self.log.produce(name, record, idempotency_key=once)
                self.written[way] += 1
                await asyncio.sleep(0.02)

    async def tail(self) -> None:
        async for record in self.log.tail("t"):
            self.seen.append(record)

    def numbers(self, way: str) -> list[tuple[int, Record]]:
        pairs = ((record.value.decode().split(), record) for record in self.seen)
        return [(int(n), record) for (own, n), record in pairs if own == way]

    async def until_routed(self, partitions: int) -> None:
        """Wait until each writer's last records are where `partitions` would have them."""
        before = Counter(self.written)

        def is_routed(way: str) -> bool:
            last = [record for n, record in self.numbers(way) if n >= before[way]][-10:]
            among = 1 if way == "first" else partitions
            return len(last) == 10 and all(
                record.stream == f"t@{partition_of(record.key, among)}" for record in last
            )

        await until(lambda: all(map(is_routed, WAYS)), f"keys in {partitions} partitions")


async def test_each_record_is_stored_and_read_once_in_its_keys_order(tmp_path: Path) -> None:
    old = Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))
    cluster = ProcessCluster(tmp_path, 3, PATIENT, sites=dict.fromkeys(["n1", "n2", "n3"], old))
    cluster.start()
    try:
        await cluster.leader()
        async with (
            AsyncClient(cluster.urls, timeout=DEADLINE_S) as log,
            AsyncClient(cluster.urls, timeout=DEADLINE_S) as admin,
            asyncio.TaskGroup() as tasks,
        ):
            await admin.create_stream("t", partitions=3)
            programs = Programs(log)
            writers = [tasks.create_task(programs.write(way)) for way in WAYS]
            tail = tasks.create_task(programs.tail())
            for name in cluster.http:
                await programs.until_routed(3)
                cluster.kill(name)
                cluster.sites[name] = Site("127.0.0.1", tmp_path, ())
                cluster.start(name)
                await cluster.leader()
            await programs.until_routed(3)

            growing = tasks.create_task(admin.alter_stream("t", partitions=5))
            cluster.kill(await cluster.leader())
            await growing
            await programs.until_routed(5)

            programs.is_stopping = True
            await asyncio.gather(*writers)
            await until(lambda: len(programs.seen) >= programs.written.total(), "all records")
            tail.cancel()
            assert (await admin.count("t")).total == programs.written.total()
    finally:
        cluster.kill(*cluster.processes)
    for way in WAYS:
        numbers = [n for n, _ in programs.numbers(way)]
        assert sorted(numbers) == [*range(programs.written[way])]
        for key in range(10):
            own = [n for n in numbers if n % 10 == key]
            assert own == sorted(own)
