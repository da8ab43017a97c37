"""A root token is rotated by its runbook, and no concurrent append fails."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, Unauthenticated
from cute_logger.testing.cluster import ProcessCluster
from support.runbooks import Runbook
from support.waiting import until


async def test_leaked_root_token_is_replaced_without_failed_appends(tmp_path: Path) -> None:
    file = tmp_path / "root-token"
    file.write_text("leaked")  # no line end, as some programs save it
    cluster = ProcessCluster(tmp_path, settings=("--root-token-file", str(file)))
    cluster.variables = {"CUTE_TOKEN": "leaked"}
    cluster.start()
    try:
        await cluster.leader(120)
        await follow_the_runbook(cluster, file)
    finally:
        cluster.stop()


async def follow_the_runbook(cluster: ProcessCluster, file: Path) -> None:
    def all_said(event: str, count: int) -> bool:
        return all(cluster.log_of(name).count(event) == count for name in cluster.http)

    pids = " ".join(str(process.pid) for process in cluster.processes.values())
    here = {
        "/etc/cute/root-token": str(file),
        "systemctl reload cute": f"kill -HUP {pids}",
        "2026-01-31": time.strftime("%Y-%m-%d", time.gmtime(time.time() - 86_400)),
        "NAME": "intruder",
    }
    book = Runbook("root-token", cluster, here)
    async with AsyncClient(cluster.urls, token="leaked") as leaked:
        await leaked.create_stream("orders")
        await leaked.create_token("intruder", "admin")
        writer = await leaked.create_token("billing", "write")
        async with AsyncClient(cluster.urls, token=writer) as log, asyncio.TaskGroup() as group:

            async def append() -> None:
                while True:
                    await log.produce("orders", "x")

            appending = group.create_task(append())
            await book.do(2)
            await until(lambda: all_said("settings reloaded", 1), "all nodes to take both")
            await leaked.produce("orders", "still good")
            await book.do()
            await until(lambda: all_said("settings reloaded", 2), "all to take one")
            with pytest.raises(Unauthenticated):
                await leaked.produce("orders", "no more")
            appending.cancel()
    assert "POST /v1/tokens" in await book.do()
    assert "intruder revoked" in await book.do()
    assert "billing revoked" in await book.do()
