"""Clusters at one site, and programs that reach them over slow links."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support.certificates import certified
from support.netns import Network
from support.ports import free_ports

HUB = "10.77.0.254"
NODES = ("n1", "n2", "n3")
PROGRAMS = Path(__file__).with_name("programs.py")


@asynccontextmanager
async def hub_cluster(
    folder: Path, *settings: str, tls: bool = False
) -> AsyncIterator[tuple[ProcessCluster, AsyncClient]]:
    """Yield three nodes and a client beside them. This thread must be in a network's hub."""
    await asyncio.to_thread(folder.mkdir)
    certificates = folder / "certificates" if tls else None
    if certificates:
        certified(certificates, *NODES, host=HUB)
    sites = dict.fromkeys(NODES, Site(HUB, folder, ("setpriv", "--pdeathsig", "KILL")))
    settings = ("--insecure", *settings)
    cluster = ProcessCluster(folder, 3, settings, sites, certificates, free_ports(6))
    try:
        cluster.start()
        await cluster.leader()
        async with AsyncClient(
            cluster.urls, ca=cluster.variables.get("CUTE_CA"), timeout=120
        ) as log:
            yield cluster, log
    finally:
        cluster.stop()


@asynccontextmanager
async def far_program(
    network: Network,
    link: str,
    variables: dict[str, str],
    *arguments: str | Path,
    python: str = sys.executable,
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run `programs.py` behind a link, and kill it at the end of the block."""
    process = await asyncio.create_subprocess_exec(
        *network.prefix(link),
        *(python, "-P", PROGRAMS, *arguments),
        env=os.environ | variables,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
