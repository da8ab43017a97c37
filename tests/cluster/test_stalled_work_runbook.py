"""The runbook for stalled work, on a node whose compaction passes fail."""

from __future__ import annotations

from pathlib import Path

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support.runbooks import Runbook
from support.waiting import DEADLINE_S, until

FAILING_PASSES = """
from cute_logger.replication.streams.compaction.merging import PassWork

def step(work):
    raise RuntimeError("a planted fault")

PassWork.step = step
"""


async def test_doctor_names_the_stream_and_the_cause(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(FAILING_PASSES)
    site = Site("127.0.0.1", tmp_path, ("env", f"PYTHONPATH={tmp_path}"))
    node = ProcessCluster(tmp_path, 1, ("--compaction-period=100ms",), {"n1": site})
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls, timeout=DEADLINE_S) as client:
            config = {"cleanup.policy": "compact", "max.compaction.lag.ms": 1}
            await client.create_stream("prices", config)
            for value in ("old", "new"):
                await client.produce("prices", value, key="k")

            async def is_reported() -> bool:
                return bool((await client.cluster()).stalled_work)

            await until(is_reported, "the stalled compaction")
        diagnosis = " ".join((await Runbook("stalled-work", node).do(code=1)).split())
        assert "prices" in diagnosis
        assert "RuntimeError" in diagnosis
    finally:
        node.stop()
