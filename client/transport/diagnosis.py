"""The likely reason why a write gets no response from a load balancer, according to probes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from time import monotonic
from typing import TypeAlias

from ..models.cluster import ClusterInfo, NodeInfo

PERIOD_S = 0.5
"""Shortest time between two probes."""
RESPONSE_S = 3.0
"""Time limit of a probe, which may reach a frozen node too."""
VALID_S = 5.0
"""Time for which a probe's result is used."""
SLOW_MS = 500
"""Wait of the leader for its disk or for a majority at which the cluster counts as slow."""
SILENT_MS = 1_500
"""Time without contact after which a member counts as silent; members report every second."""

FetchView: TypeAlias = Callable[[str, float], Awaitable[ClusterInfo | None]]
"""A function of a URL and a timeout. It returns a node's view of the cluster, or None for another
response, and raises ConnectionError if there is none.
"""


class Cause(Enum):
    SLOW_CLUSTER = auto()
    """The write would wait at every node."""
    SILENT_FOLLOWER = auto()
    """The leader works, but another member does not respond."""
    UNEXPLAINED = auto()
    """No fault is visible. The proxy may have lost its link to one node."""


def cause_in(view: ClusterInfo | None) -> Cause:
    if view is None:
        return Cause.UNEXPLAINED
    leader = next((node for node in view.nodes if node.id == view.leader), None)
    if leader is None or _is_silent(leader) or view.overload is not None:
        return Cause.SLOW_CLUSTER
    waits_ms = (leader.append_wait_ms, leader.wal_wait_ms, leader.fsync_recent_ms)
    if any(wait_ms is not None and wait_ms >= SLOW_MS for wait_ms in waits_ms):
        return Cause.SLOW_CLUSTER
    return Cause.SILENT_FOLLOWER if any(map(_is_silent, view.nodes)) else Cause.UNEXPLAINED


def _is_silent(node: NodeInfo) -> bool:
    return not node.connected or (node.last_seen_ms or 0) >= SILENT_MS


class Diagnosis:
    """The probes that all overdue writes of a client share; used on its event loop."""

    def __init__(self, fetch_view: FetchView) -> None:
        self._fetch_view = fetch_view
        self._cause: Cause | None = None
        self._valid_until = float("-inf")
        self._next_probe_at = float("-inf")
        self._probes: set[asyncio.Task[None]] = set()

    def poll(self, url: str) -> Cause | None:
        """Start a probe if one is due; return the latest result, or None without a recent one."""
        now = monotonic()
        if now >= self._next_probe_at:
            self._next_probe_at = now + PERIOD_S
            probe = asyncio.create_task(self._probe(url))
            self._probes.add(probe)
            probe.add_done_callback(self._probes.discard)
        return self._cause if now < self._valid_until else None

    async def _probe(self, url: str) -> None:
        try:
            view = await self._fetch_view(url, RESPONSE_S)
        except ConnectionError:
            return
        self._cause = cause_in(view)
        self._valid_until = monotonic() + VALID_S

    async def close(self) -> None:
        self._next_probe_at = float("inf")
        for probe in self._probes:
            probe.cancel()
        await asyncio.gather(*self._probes, return_exceptions=True)
