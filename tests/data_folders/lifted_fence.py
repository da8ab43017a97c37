"""A data folder of level 6 whose fence was lifted, `lifted-fence.tar.xz`.

A forced recovery made a new cluster of the learner n2, which fenced n1. That cluster was given up
with `cute recover unfence`, which below level 7 left no trace in the log. Then n1 served again: it
has a Kafka group with a member, and an open transaction. It was killed. `lifted-fence.json` has the
id of the abandoned cluster, and the fields that name the member and the producer.

    PYTHONPATH=tests python -m data_folders.lifted_fence

generated both, with the code of 0.3.0. Never regenerate them: every later build must open them.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient
from cute_logger.testing.cluster import HOST, ProcessCluster, Site
from support.builds import LEVEL_6, command_of
from support.data_folders import commit
from support.kafka import kafka
from support.waiting import DEADLINE_S, until

from . import level_6, open_transactions
from .histories import run_cute

NAME: Final = "lifted-fence"


async def fence(nodes: ProcessCluster) -> str:
    """Let a cluster made from n2 fence n1, and stop both; return the new cluster's id."""
    address = f"{HOST}:{nodes.raft['n2']}"
    nodes.start()
    async with AsyncClient(nodes.url("n1"), timeout=DEADLINE_S) as client:
        await client.add_member("n2", address, "learner")
        await client.produce("orders", "before the fence", create=True)
        old_id = (await client.cluster()).cluster_id
    async with AsyncClient(nodes.url("n2"), timeout=DEADLINE_S) as client:
        await client.read("orders", consistency="linearizable")
    nodes.kill("n2")
    force = "recover", "force", nodes.data_of("n2"), "--id=n2", f"--cluster=n2={address}"
    recovery = await run_cute(nodes.sites["n2"].prefix, *force, f"--confirm={old_id}")
    nodes.start("n2")
    await until(lambda: "this node is fenced" in nodes.log_of("n1"))
    nodes.stop()
    return str(recovery["new_cluster_id"])


async def serve_again(nodes: ProcessCluster) -> dict[str, Any]:
    """Start n1 alone, and kill it while Kafka's clients use it; return their fields."""
    nodes.start("n1")
    await nodes.leader()
    async with AsyncClient(nodes.url("n1")) as client, kafka((HOST, nodes.http["n1"])) as end:
        await client.remove_member("n2")
        await client.produce("orders", "after the fence")
        producer = await open_transactions.leave_open(client, end, "till")
        member = await level_6.join(end)
        nodes.kill("n1")
    return {"producer": producer, "member": member}


async def make(scratch: Path) -> None:
    build = command_of(LEVEL_6)
    sites = {name: Site(HOST, scratch, build) for name in ("n1", "n2")}
    nodes = ProcessCluster(scratch, 2, sites=sites)
    nodes.initial_members = ["n1"]
    try:
        abandoned = await fence(nodes)
        await run_cute(build, "recover", "unfence", nodes.data_of("n1"), f"--confirm={abandoned}")
        clients = await serve_again(nodes)
    finally:
        nodes.stop()
    commit(NAME, nodes.data_of("n1"), clients | {"abandoned": abandoned})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(make(Path(scratch)))
