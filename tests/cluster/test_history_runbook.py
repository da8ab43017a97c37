"""The runbook on a copy to history that fails, with its commands as printed."""

from __future__ import annotations

from pathlib import Path

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.parquet import rows_in
from support.runbooks import Runbook


async def test_copy_continues_after_a_recreation_and_brings_back_lost_records(
    tmp_path: Path,
) -> None:
    location = tmp_path / "history"
    async with (
        ProcessCluster.running(tmp_path / "node", count=1) as cluster,
        AsyncClient(cluster.urls) as log,
    ):

        async def copy() -> int:
            url = cluster.url("n1")
            done = await cute_here("history", "copy", "orders", str(location), CUTE_SERVER=url)
            return done.code

        await log.produce("orders", "pear", create=True)
        assert await copy() == 0
        await log.delete_stream("orders")
        await log.create_stream("orders")
        await log.produce("orders", "plum")
        assert await copy() == 1

        runbook = Runbook("history", cluster, {"/mnt/history": str(location)})
        await runbook.do()
        assert await copy() == 0
        assert len(rows_in(location, "orders")) == 2

        await runbook.do()
        assert [record.value for record in await log.read("orders")] == [b"plum", b"pear"]
