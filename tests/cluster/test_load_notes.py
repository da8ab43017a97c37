"""Doctor names the cause when real nodes have too many readers, or too little CPU time."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.processes import PATIENT
from support.runbooks import Runbook
from support.waiting import DEADLINE_S, until


async def test_doctor_names_the_stream_of_many_subscribers(tmp_path: Path) -> None:
    async with (
        ProcessCluster.running(tmp_path, "--polls-max=5", count=1) as cluster,
        AsyncClient(cluster.urls, timeout=DEADLINE_S) as log,
    ):
        await log.create_stream("prices")

        async def subscribe() -> None:
            async for _ in log.tail("prices", 0):
                break

        async def is_noted() -> bool:
            return (await log.cluster()).polls is not None

        async with asyncio.TaskGroup() as subscribers:
            for _ in range(4):
                subscribers.create_task(subscribe())
            await until(is_noted, "four subscribers")
            assert "prices (4)" in await Runbook("overload", cluster).do(code=None)
            await log.produce("prices", "7")


async def test_doctor_names_the_processor_of_a_throttled_node(tmp_path: Path) -> None:
    async with ProcessCluster.running(tmp_path, *PATIENT) as cluster:
        node = min({*cluster.processes} - {await cluster.leader()})

        async def throttle() -> None:
            """Let the node run for a tenth of the time, as a container's CPU limit would."""
            while True:
                cluster.signal(signal.SIGSTOP, node)
                try:
                    await asyncio.sleep(0.35)
                finally:
                    cluster.signal(signal.SIGCONT, node)
                await asyncio.sleep(0.04)

        async def is_named() -> bool:
            await asyncio.sleep(0.5)
            done = await cute_here("doctor", "--server", ",".join(cluster.urls))
            return f"{node} is short of CPU" in done.stdout.decode()

        async with asyncio.TaskGroup() as tasks:
            throttling = tasks.create_task(throttle())
            await until(is_named, "a finding about the processor")
            throttling.cancel()
