"""Nodes that cannot found a cluster say for whom they wait, and what to do."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.command import cute
from support.processes import ProcessCluster, http
from support.runbooks import Runbook


@pytest.fixture
def waiting(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Two of three nodes."""
    processes = ProcessCluster(tmp_path)
    processes.start("n1", "n2")
    yield processes
    processes.stop()


async def unready(cluster: ProcessCluster, name: str, *missing: str) -> Any:
    """What /readyz says once the node misses those and no others."""
    async with asyncio.timeout(60):
        while True:
            try:
                status, body, _ = await http("GET", f"{cluster.url(name)}/readyz")
            except OSError:
                status, body = 0, {}
            if status == 503 and set(body.get("waits_for", {})) == set(missing):
                return body
            await asyncio.sleep(0.05)


async def test_who_is_missing_is_said_and_can_be_called_lost(waiting: ProcessCluster) -> None:
    body = await unready(waiting, "n1", "n3")
    assert (body["code"], body["reason"]) == ("not_ready", "founding")
    assert "n3 (cannot be reached)" in body["detail"]
    _, info, _ = await http("GET", f"{waiting.url('n1')}/v1/cluster")
    assert info["waits_for"] == {"n3": "cannot be reached"}
    book = Runbook("first-start", waiting)
    await unready(waiting, "n2", "n3")  # whichever of the two answers first is shown
    assert re.search("n[12] waits for n3", await book.do())

    refused = await cute("cluster", "found", "--without", "n2", "--server", waiting.url("n1"))
    assert (refused.code, "n2 can be reached" in refused.stderr) == (1, True)
    await book.do()
    assert await waiting.leader() in ("n1", "n2")
    waiting.start("n3")
    assert await waiting.leader()
