"""Settings for node processes, and HTTP requests to them."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp

from cute_logger.testing.cluster import ProcessCluster

from .waiting import DEADLINE_S

PATIENT = ("--election-timeout-min=3s", "--election-timeout-max=4s", "--check-quorum=3s")
"""Election timeouts long enough that a busy machine causes no election.

A killed leader is still replaced at once, because its connections close.
"""


async def prepare_to_grow(cluster: ProcessCluster) -> None:
    """Restart n1, the only running node, with `--join`, so that members can be added."""
    await cluster.leader()
    await asyncio.to_thread(cluster.stop)
    cluster.joining.add("n1")
    cluster.start("n1")
    await cluster.leader()


async def http(method: str, url: str, **arguments: Any) -> tuple[int, Any, Any]:
    """Send one request; return the status, the decoded JSON body (else None) and the headers."""
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=DEADLINE_S)) as session,
        session.request(method, url, **arguments) as answer,
    ):
        body = await answer.json(content_type=None) if "json" in answer.content_type else None
        return answer.status, body, answer.headers
