"""confluent-kafka with `group.protocol=consumer`: members join, leave and crash while partitions
are added and leaders die, and no partition ever has two readers."""

from __future__ import annotations

import asyncio
import itertools
import random
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewPartitions

from cute_logger import AsyncClient
from cute_logger.common.partitions import stored_partition
from cute_logger.testing.cluster import ProcessCluster

MEMBER = """
import signal, sys, time
from confluent_kafka import Consumer

def say(event, *details):
    print(time.monotonic(), event, *details, flush=True)

def report(event):
    return lambda _, partitions: [say(event, each.partition) for each in partitions]

stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
consumer = Consumer({
    "bootstrap.servers": sys.argv[1], "group.id": "billing", "group.protocol": "consumer",
    "group.remote.assignor": sys.argv[2], "auto.offset.reset": "earliest", "log_level": 0,
    "reconnect.backoff.max.ms": 500, "topic.metadata.refresh.interval.ms": 5000,
})
consumer.subscribe(["orders"], *map(report, ("assign", "revoke", "lose")))
while not stops:
    if (record := consumer.poll(0.1)) is not None and record.error() is None:
        say("read", record.partition(), record.offset())
consumer.close()
"""
STEPS = ("join", "leave", "join", "add", "crash", "join", "add", "failover")


@pytest.mark.beyond_sample
@pytest.mark.parametrize("assignor", ["uniform", "range"])
async def test_no_partition_is_read_by_two_members(tmp_path: Path, assignor: str) -> None:
    cluster = ProcessCluster(tmp_path, settings=("--kafka-session-timeout=10s",))
    nodes = ",".join(url.removeprefix("http://") for url in cluster.urls)
    chance, names, count, written = random.Random(assignor), itertools.count(), 3, set()
    members: dict[Path, subprocess.Popen[bytes]] = {}
    ends: dict[Path, float] = {}

    def join() -> None:
        with (path := tmp_path / f"member-{next(names)}").open("wb") as out:
            command = [sys.executable, "-c", MEMBER, nodes, assignor]
            members[path] = subprocess.Popen(command, stdout=out)

    async def end(path: Path, *, crashes: bool) -> None:
        process = members.pop(path)
        (process.kill if crashes else process.terminate)()
        await asyncio.to_thread(process.wait)
        ends[path] = time.monotonic()

    async def write(log: AsyncClient) -> None:
        for _ in range(10):
            for index in range(count):
                receipt = await log.produce(stored_partition("orders", index), "x")
                written.add((index, receipt.first_offset))
            await asyncio.sleep(0.2)

    cluster.start()
    try:
        await cluster.leader()
        async with AsyncClient(cluster.urls) as log:
            await log.create_stream("orders", partitions=count)
            join()
            for step in 3 * STEPS:
                if step == "join":
                    join()
                elif step == "add":
                    count += 1
                    admin = AdminClient({"bootstrap.servers": nodes, "log_level": 0})
                    added = admin.create_partitions([NewPartitions("orders", count)])["orders"]
                    await asyncio.to_thread(added.result)
                elif step == "failover":
                    cluster.kill(leader := await cluster.leader())
                    cluster.start(leader)
                else:
                    await end(chance.choice(list(members)), crashes=step == "crash")
                await write(log)
        async with asyncio.timeout(120):
            while written - {tuple(each[3:]) for each in events_in(tmp_path)}:
                await asyncio.sleep(0.5)
    finally:
        for path in list(members):
            await end(path, crashes=True)
        cluster.stop()
    assert count_tenures(tmp_path, ends) > 2 * count, "partitions were to move"


def count_tenures(folder: Path, ends: dict[Path, float]) -> int:
    """Check that each partition had one owner and reader at a time; count the assignments."""
    owners, tenures = defaultdict(set), 0
    for _, path, event, *details in sorted(
        [*events_in(folder), *((at, path, "end") for path, at in ends.items())]
    ):
        assert event != "lose", f"{path.name} had to rejoin"
        if event == "end":
            for each in owners.values():
                each.discard(path)
        elif event == "revoke":
            owners[details[0]].remove(path)
        else:
            if event == "assign":
                owners[details[0]].add(path)
                tenures += 1
            assert owners[details[0]] == {path}, (event, details)
    return tenures


def events_in(folder: Path) -> list[tuple]:
    """Return the members' reports: time, member, event, partition, and the offset of a read."""
    return [
        (float(at), path, event, *map(int, details))
        for path in folder.glob("member-*")
        for at, event, *details in map(str.split, path.read_text().split("\n")[:-1])
    ]
