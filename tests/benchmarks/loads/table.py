"""The load of a live table, beside a watcher of NATS's key-value store."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import batched
from typing import Any

from benchmarks.loads.paths import PATIENT
from benchmarks.tools.processes import anonymous_mib, cpu_s_of
from benchmarks.tools.raw_requests import start_nats
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster

PEER = "NATS, a watcher"
VALUE_BYTES = 100
BATCH = 1000
PARTITIONS = {"one partition": 1, "16 partitions": 16}


async def table(trial: Trial, keys: int = 1_000_000, rounds: int = 3) -> None:
    """Load `log.table` with values of 100 bytes, beside a dict that a watcher of NATS fills.

    Each system has three nodes. Each load runs in a new process, whose growth is its memory.
    """
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(
            ProcessCluster.running(trial.folder / "ours", *PATIENT)
        )
        subjects = {}
        for row, partitions in PARTITIONS.items():
            await _fill_ours(cluster.urls, f"t{partitions}", partitions, keys)
            subjects[row] = [*cluster.pids.values()], "ours", cluster.urls[0], f"t{partitions}"
        if nats := await start_nats(trial, stack):
            system, admin = nats
            await _fill_nats(admin, keys)
            subjects[PEER] = system.pids, "nats", system.servers[0], "t"
            for row in PARTITIONS:
                trial.compare(row, PEER)
        for row, (pids, *arguments) in rounds * [*subjects.items()]:
            nodes_s = cpu_s_of(pids)
            command = sys.executable, "-m", __name__, *arguments
            reader = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
            figures = json.loads((await reader.communicate())[0])
            trial.expect(figures.pop("keys") == keys, f"{row}: keys are missing")
            trial.note(row, figures | {"nodes' CPU s": cpu_s_of(pids) - nodes_s})


def _batches(keys: int) -> Iterator[tuple[str, ...]]:
    return batched((f"account-{number}" for number in range(keys)), BATCH, strict=False)


async def _fill_ours(urls: list[str], name: str, partitions: int, keys: int) -> None:
    async with AsyncClient(urls) as log:
        await log.create_stream(name, {"cleanup.policy": "compact"}, partitions=partitions)
        async with log.producer(name) as producer:
            for batch in _batches(keys):
                await producer.send_many([Record(os.urandom(VALUE_BYTES), key) for key in batch])


async def _fill_nats(admin: Any, keys: int) -> None:
    """Wait only for each batch's last put: the server stores one connection's in order."""
    context = await admin.stream_context()
    bucket = await context.create_key_value(bucket="t", replicas=3)
    connection = await admin._opened()
    for *others, last in _batches(keys):
        for key in others:
            await connection.publish(f"$KV.t.{key}", os.urandom(VALUE_BYTES))
        await bucket.put(last, os.urandom(VALUE_BYTES))


class _Meter:
    def __init__(self) -> None:
        self._before = time.monotonic(), time.process_time(), anonymous_mib(os.getpid())

    def report(self, keys: int) -> None:
        began, cpu_s, mib = self._before
        figures = {
            "keys": keys,
            "keys/s": keys / (time.monotonic() - began),
            "client's CPU s": time.process_time() - cpu_s,
            "MiB": anonymous_mib(os.getpid()) - mib,
        }
        print(json.dumps(figures))


async def _load_ours(url: str, name: str) -> None:
    async with AsyncClient(url) as log:
        meter = _Meter()
        async with log.table(name) as loaded:
            meter.report(len(loaded))


async def _load_nats(url: str, name: str) -> None:
    import nats

    connection = await nats.connect(url)
    bucket = await connection.jetstream(timeout=60).key_value(name)
    bytearray(8 << 20)  # until a large block is freed, glibc maps memory for each read of nats-py
    meter, entries = _Meter(), {}
    watcher = await bucket.watchall()
    while (entry := await watcher.updates(timeout=60)) is not None:
        entries[entry.key] = entry
    meter.report(len(entries))
    await connection.close()


if __name__ == "__main__":
    asyncio.run({"ours": _load_ours, "nats": _load_nats}[sys.argv[1]](*sys.argv[2:]))
