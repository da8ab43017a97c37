"""The runbook's commands end the refusals at the memory limit."""

from __future__ import annotations

import asyncio
from itertools import count

from cute_logger.client import AsyncClient, LimitReached
from cute_logger.testing.cluster import ProcessCluster
from support.runbooks import Runbook
from support.waiting import DEADLINE_S, until


async def test_shorter_window_brings_keyed_appends_back(tmp_path):
    keys = (f"{number:0250}" for number in count())

    async def is_admitted():
        try:
            await log.produce("orders", "paid", idempotency_key=next(keys))
        except LimitReached:
            return False
        return True

    async def is_full():
        return not any(await asyncio.gather(*(is_admitted() for _ in range(200))))

    async with (
        ProcessCluster.running(tmp_path, "--memory-limit=1MiB", count=1) as cluster,
        AsyncClient(cluster.urls, timeout=DEADLINE_S) as log,
    ):
        await log.create_stream("orders")
        await until(is_full)

        async def names_the_stream():
            diagnosis = await Runbook("memory", cluster).do(code=None)
            return "stream orders has the most" in " ".join(diagnosis.split())

        await until(names_the_stream)
        runbook = Runbook("memory", cluster, {"1h": "1s"})
        await runbook.do(code=1)
        assert not await is_admitted()
        await runbook.do()
        await until(is_admitted)
