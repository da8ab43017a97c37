"""A minimal site failover, with tokens: the learner n2 replaces the only voter, n1."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cute_logger.client import AsyncClient, ClusterInfo
from cute_logger.replication.engine.recovery.forced_recovery import force
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.testing.cluster import ProcessCluster

from .processes import prepare_to_grow
from .waiting import until

ROOT: Final = "a-root-token-of-this-test"


@dataclass
class Replaced:
    cluster: ProcessCluster
    token: str
    """A token that may write, also in the new cluster."""
    old: str
    """The id of n1's cluster."""

    def take_over(self, *, port: int | None = None) -> None:
        """Start n2 as a new cluster. If it uses a different Raft `port`, n1 does not find it."""
        cluster = self.cluster
        cluster.raft["n2"] = port or cluster.raft["n2"]
        force(str(cluster.data_of("n2")), "n2", {"n2": ("127.0.0.1", cluster.raft["n2"])}, self.old)
        cluster.start("n2")

    async def fence(self) -> None:
        """Fail over to n2, and wait until n1 is fenced and n2 leads."""
        await asyncio.to_thread(self.take_over)
        await self.until_fenced()

    async def until_fenced(self) -> None:
        async def view(name: str) -> ClusterInfo:
            # A client that is kept would learn of the other node, and go there.
            async with AsyncClient(self.cluster.url(name), token=ROOT, timeout=120) as log:
                return await log.cluster()

        async def is_done() -> bool:
            return bool((await view("n2")).leader and (await view("n1")).fenced_by)

        await until(is_done, "the fence")


@asynccontextmanager
async def replaced(folder: Path) -> AsyncIterator[Replaced]:
    """Yield a cluster that is ready to fail over: n1 leads, and the learner n2 is stopped.

    Both have the empty stream `s`.
    """
    secret = folder / "root"
    secret.write_text(f"{ROOT}\n")
    secret.chmod(0o600)
    cluster = ProcessCluster(folder, 2, ("--root-token-file", str(secret)))
    cluster.initial_members, cluster.variables = ["n1"], {"CUTE_TOKEN": ROOT}
    cluster.start("n1")
    try:
        await prepare_to_grow(cluster)
        cluster.start("n2")
        async with AsyncClient(cluster.url("n1"), token=ROOT, timeout=120) as log:
            await log.add_member("n2", f"127.0.0.1:{cluster.raft['n2']}", "learner")

            async def has_level() -> bool:
                return (await log.cluster()).feature_level == NEWEST_LEVEL

            await until(has_level, "the newest feature level")
            await log.create_stream("s")
            token = await log.create_token("app", "write")
            old = (await log.cluster()).cluster_id or ""
        async with AsyncClient(cluster.url("n2"), token=token, timeout=120) as log:
            await log.read("s", consistency="linearizable")
        cluster.kill("n2")
        yield Replaced(cluster, token, old)
    finally:
        cluster.stop()
