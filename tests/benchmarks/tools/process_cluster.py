"""The cluster of the tests, for loads that need runbooks, settings or certificates."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from support.certificates import certified
from support.processes import ProcessCluster


@asynccontextmanager
async def process_cluster(
    folder: Path, *settings: str, speaks_tls: bool = False, root_token: str | None = None
) -> AsyncIterator[ProcessCluster]:
    """Yield three nodes that have a leader; they are stopped at the end."""
    folder.mkdir(exist_ok=True)
    certificates = folder / "certificates" if speaks_tls else None
    if certificates is not None:
        certified(certificates, "n1", "n2", "n3")
    if root_token is not None:
        (folder / "root").touch(0o600)
        (folder / "root").write_text(root_token)
        settings += ("--root-token-file", str(folder / "root"))
    cluster = ProcessCluster(folder, settings=settings, certificates=certificates)
    cluster.variables |= {"CUTE_TOKEN": root_token} if root_token else {}
    try:
        cluster.start()
        await cluster.leader()
        yield cluster
    finally:
        cluster.stop()
