"""Fetching the cluster status from each given address, to detect addresses that belong to different
clusters.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import click

from cute_logger.client.api.cluster import ClusterCalls
from cute_logger.client.errors import CuteError
from cute_logger.client.models.cluster import ClusterInfo
from cute_logger.client.transport.links.urls import without_password

from ..shared.connect import create_client, responding_client, server_urls

RESPONSE_S: Final = 3.0
"""Timeout for a node's status in the check before a membership or leadership change; long enough
for a TLS handshake with a distant site.
"""


class _SingleNodeClient(ClusterCalls):
    async def view(self, timeout_s: float) -> ClusterInfo | None:
        """Return the node's cluster status, or None on failure. There are no retries, so that a
        node that is down causes no further delay.
        """
        with suppress(ConnectionError, CuteError):
            return await self._caller.fetch_cluster_view(self._caller.urls[0], timeout_s)
        return None


async def fetch_views(urls: Sequence[str], timeout_s: float = RESPONSE_S) -> dict[str, ClusterInfo]:
    """Return the cluster status from each node that responds in time, keyed by its URL without
    credentials.
    """

    async def view_at(url: str) -> ClusterInfo | None:
        async with create_client(_SingleNodeClient, url) as client:
            return await client.view(timeout_s)

    views = zip(urls, await asyncio.gather(*map(view_at, urls)), strict=True)
    return {without_password(url): view for url, view in views if view is not None}


@asynccontextmanager
async def single_cluster_client(server: str | None) -> AsyncIterator[ClusterCalls]:
    """Like `responding_client`, but raise click.ClickException if two clusters respond.

    Fenced nodes do not count: they change nothing, and send clients to their successor.
    """
    async with responding_client(ClusterCalls, server) as client:
        if len(urls := server_urls(server)) > 1:
            clusters: dict[str, list[str]] = {}
            for url, view in (await fetch_views(urls)).items():
                if view.cluster_id is not None and view.fenced_by is None:
                    clusters.setdefault(view.cluster_id, []).append(url)
            if len(clusters) > 1:
                found = "; ".join(f"{name} at {', '.join(at)}" for name, at in clusters.items())
                raise click.ClickException(
                    f"two clusters respond, so nothing was changed: {found}. Stop one of them, or "
                    "pass only the other's addresses in --server; see docs/runbooks/two-clusters.md"
                )
        yield client
