"""Append benchmarks: maximum client throughput, and latency during a rolling restart."""

from __future__ import annotations

import asyncio
import os
import signal
import time

from benchmarks.tools.calls import paced, probe
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient, Client
from cute_logger.testing.cluster import ProcessCluster
from support.runbooks import Runbook


async def sends(trial: Trial, records: int = 200_000, rounds: int = 5) -> None:
    """Measure the throughput of each Python client's `send`, with 100-byte records."""
    value = os.urandom(100)

    async def with_asyncio() -> None:
        async with log.producer("sent") as producer:
            for _ in range(records):
                await producer.send(value)

    async def with_threads() -> None:
        """Send with the blocking client. This blocks the event loop, which is otherwise idle."""
        with sync_log.producer("sent") as producer:
            for _ in range(records):
                producer.send(value)

    async with cute_cluster(trial.folder) as cluster, AsyncClient(cluster.servers) as log:
        await log.create_stream("sent")
        with Client(cluster.servers) as sync_log:
            for name, send in rounds * [("AsyncClient", with_asyncio), ("Client", with_threads)]:
                began = time.monotonic()
                await send()
                trial.note(name, {"records/s": records / (time.monotonic() - began)})
    trial.compare("Client", "AsyncClient")


async def restarts(trial: Trial, rounds: int = 5, rate: float = 200.0, quiet_s: int = 10) -> None:
    """Measure append latency during rolling restarts that follow docs/runbooks/upgrade.md.

    Appends of 1 KB continue at a fixed rate, and none may fail.
    """
    async with (
        ProcessCluster.running(trial.folder) as cluster,
        AsyncClient(cluster.urls) as log,
        paced(trial, {"appends": (await probe(log), rate)}, quiet_s),
    ):
        for name in rounds * [*cluster.http]:
            book = Runbook("upgrade", cluster, {"n1": name})
            await book.do()
            cluster.signal(signal.SIGTERM, name)
            await asyncio.to_thread(cluster.processes[name].wait, 60)
            cluster.start(name)
            await cluster.leader()
            await book.do()
