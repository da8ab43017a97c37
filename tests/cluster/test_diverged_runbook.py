"""The runbook's steps for diverged folders, and its undo of a recovery, work as printed."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.runbooks import Runbook
from support.waiting import DEADLINE_S


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ProcessCluster]:
    cluster = ProcessCluster(tmp_path, 1)
    yield cluster
    cluster.stop()


async def run_and_append(node: ProcessCluster, *values: str, end: signal.Signals) -> str:
    """Start the node, append to `orders`, and end the node; return its cluster's id."""
    node.start()
    await node.leader()
    async with AsyncClient(node.urls, timeout=DEADLINE_S) as log:
        for value in values:
            await log.produce("orders", value, create=True)
        cluster_id = (await log.cluster()).cluster_id
    node.signal(end)
    await asyncio.to_thread(node.processes["n1"].wait, DEADLINE_S)
    return cluster_id or ""


async def values_of(node: ProcessCluster, stream: str) -> list[bytes | None]:
    async with AsyncClient(node.urls, timeout=DEADLINE_S) as log:
        return [record.value for record in await log.read(stream)]


def runbook_at(words: str, node: ProcessCluster, cluster_id: str) -> Runbook:
    members = "n1=10.0.0.1:9101,n2=10.0.0.2:9101,n3=10.0.0.3:9101"
    here = {
        "CLUSTER_ID": cluster_id,
        members: f"n1=127.0.0.1:{node.raft['n1']}",
        "/var/lib/cute/n3": str(node.folder / "intact"),
    }
    book = Runbook("majority-gone", node, here)
    book.skip_to(words)
    return book


async def test_records_of_both_sides_are_saved(node: ProcessCluster) -> None:
    data, intact = node.data_of("n1"), node.folder / "intact"
    cluster_id = await run_and_append(node, "a", end=signal.SIGTERM)
    snapshot = shutil.copytree(data, node.folder / "snapshot")
    await run_and_append(node, "b", "c", end=signal.SIGTERM)
    data.rename(intact)
    snapshot.rename(data)
    await run_and_append(node, "x", "y", "z", end=signal.SIGTERM)

    found = await cute_here("recover", "inspect", "--json", str(data), str(intact))
    assert (found.code, json.loads(found.stdout)["ahead"]) == (1, [])
    divergence = {"path": str(intact), "lacking": str(data), "streams": ["orders"]}
    assert divergence in json.loads(found.stdout)["diverged"]

    book = runbook_at("/var/lib/cute/n3", node, cluster_id)
    said = await book.do(code=1)
    assert "ahead\tno\tno\n" in said
    assert f"{intact} has committed entries that {data} lacks, with records of orders\n" in said
    await book.do()
    await runbook_at("cute recover force", node, cluster_id).do()
    node.start()
    await node.leader()
    await book.do()
    assert await values_of(node, "orders") == [b"a", b"x", b"y", b"z"]
    assert await values_of(node, "orders.lost") == [b"b", b"c"]


async def test_recovery_is_undone(node: ProcessCluster) -> None:
    cluster_id = await run_and_append(node, "a", end=signal.SIGKILL)
    await runbook_at("cute recover force", node, cluster_id).do()
    await runbook_at("replaced-CLUSTER_ID", node, cluster_id).do()
    assert not any(node.data_of("n1").glob("replaced-*"))
    assert await run_and_append(node, "b", end=signal.SIGTERM) == cluster_id
    node.start()
    assert await values_of(node, "orders") == [b"a", b"b"]
