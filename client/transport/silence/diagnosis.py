"""The likely reason why a write gets no response, according to probes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from math import inf
from time import monotonic
from typing import TypeAlias

import msgspec

from ....common.uploads import SIZES_MAX, UPLOADS_HEADER, parse_sizes
from ...models.cluster import ClusterInfo, NodeInfo
from ..links.http import HttpResponse
from ..routing.late_probes import with_jitter

PERIOD_S = 0.5
"""Shortest time between two probes."""
SILENT_PERIOD_S = 1.5
"""That time while all probes time out."""
RESPONSE_S = 3.0
"""Time limit of a probe, which may reach a frozen node too."""
VALID_S = 5.0
"""Time for which a probe's result is used."""
TRACKED_S = 2.0
"""Time after `track_upload` for which probes ask for that upload."""
DENIALS_PER_NODE = 4
"""Probes that a balancer may pass to each other node before one reaches an upload's node."""
SLOW_MS = 500
"""Wait of the leader for its disk or for a majority at which the cluster counts as slow."""
SILENT_MS = 1_500
"""Time without contact after which a member counts as silent; members report every second."""

FetchView: TypeAlias = Callable[
    [str, float, Mapping[int, "Arrival"]], Awaitable[ClusterInfo | None]
]
"""A function of a URL, a timeout and uploads by size. It records the node's response in each
upload. It returns the node's view of the cluster, or None for another response, and raises
ConnectionError if there is none.
"""


class Arrival(msgspec.Struct):
    """The probes' findings on one upload."""

    polled_at: float = -inf
    is_probed: bool = False
    """True once a probe that asked for it has had a response, even a proxy's refusal."""
    confirmed_at: float = -inf
    """Time of the latest response from a node that was receiving it."""
    denials: int = 0
    """Number of consecutive responses from nodes that would know of it, and do not."""
    is_missing: bool = False

    def record(self, size: int, response: HttpResponse, node_count: int) -> None:
        """Note the response to a probe that may have reached any of `node_count` nodes."""
        now = monotonic()
        if size in parse_sizes(response.headers.get(UPLOADS_HEADER, "")):
            self.confirmed_at = now
            self.denials = 0
        else:
            self.denials = self.denials + 1 if _sees_uploads(response) else 0
        is_denied = self.denials > DENIALS_PER_NODE * (node_count - 1)
        self.is_missing = is_denied and now > self.confirmed_at + VALID_S


def _sees_uploads(response: HttpResponse) -> bool:
    """Return False behind a proxy like nginx, which may buffer requests."""
    return UPLOADS_HEADER in response.headers and "aiohttp" in response.headers.get("Server", "")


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
        self._uploads: dict[tuple[str, int], Arrival] = {}
        """The uploads in question, by URL and size."""
        self._cause: Cause | None = None
        self._valid_until = float("-inf")
        self._next_probe_at = float("-inf")
        self._responded_at = -inf
        self._is_silent = False
        """True if a probe has timed out, and none has had a response since that one began."""
        self._probes: set[asyncio.Task[None]] = set()

    def poll(self, url: str) -> Cause | None:
        """Start a probe if one is due; return the latest result, or None without a recent one."""
        now = monotonic()
        if now >= self._next_probe_at:
            if now >= self._next_probe_at + RESPONSE_S:
                self._is_silent = False  # that was an earlier fault
            period_s = with_jitter(SILENT_PERIOD_S) if self._is_silent else PERIOD_S
            self._next_probe_at = now + period_s
            probe = asyncio.create_task(self._probe(url))
            self._probes.add(probe)
            probe.add_done_callback(self._probes.discard)
        return self._cause if now < self._valid_until else None

    def track_upload(self, url: str, size: int) -> Arrival:
        """Make the next probes ask for an upload, and return their findings so far."""
        now = monotonic()
        arrival = self._uploads.get((url, size))
        if arrival is None or now - arrival.polled_at > TRACKED_S:
            arrival = self._uploads[url, size] = Arrival()
        arrival.polled_at = now
        return arrival

    def _uploads_to(self, url: str) -> dict[int, Arrival]:
        """Return the uploads that a probe asks for, and forget those that have ended."""
        oldest = monotonic() - TRACKED_S
        self._uploads = {
            key: each for key, each in self._uploads.items() if each.polled_at > oldest
        }
        found = [(size, each) for (target, size), each in self._uploads.items() if target == url]
        return dict(found[:SIZES_MAX])

    async def _probe(self, url: str) -> None:
        uploads = self._uploads_to(url)
        began = monotonic()
        try:
            view = await self._fetch_view(url, RESPONSE_S, uploads)
        except ConnectionError:
            is_timeout = monotonic() - began >= PERIOD_S
            self._is_silent |= is_timeout and self._responded_at < began
            return
        self._responded_at = monotonic()
        self._is_silent = False
        for arrival in uploads.values():
            arrival.is_probed = True
        self._cause = cause_in(view)
        self._valid_until = monotonic() + VALID_S

    async def close(self) -> None:
        self._next_probe_at = float("inf")
        for probe in self._probes:
            probe.cancel()
        await asyncio.gather(*self._probes, return_exceptions=True)
