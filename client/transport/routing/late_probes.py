"""Probes that outlast their time limit, so that a slow node gets no new connection for each one.

Ending a request closes its connection, and the next costs the node a TLS handshake. So a late probe
counts as failed, but stays in flight and holds back the node's further probes. The view in its
response is ignored, and probing resumes on the same connection.

On a new and direct connection, that response arrives as soon as the node is back, or else lost
packets end the probe. A proxy may lose the response, so there further probes only pause.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from math import inf
from time import monotonic
from typing import TypeAlias

import msgspec

from ...models.cluster import ClusterInfo
from ..endpoints import Endpoints
from ..links.connecting import notices_lost_packets
from . import selection

LATE_S = 30.0
"""Time after which a late probe is ended too."""
PAUSE_S = 1.0
"""Longest pause between a failed probe through a proxy and the next."""
IMMEDIATE_PROBES = 1
"""Number of probes that follow a late one without a pause: its connection may have been dead."""
IMMEDIATE_PROBES_OF_BALANCER = 3
"""The same for a load balancer, which may pass each connection to another node."""
SLOW_LATENCIES = 1.5
"""Multiple of a slow node's latency within which its next response is expected."""
FORGET_S = 2.0
"""Time without a probe after which a node's next silence counts as another fault."""

PatientAsk: TypeAlias = Callable[[str, float, bool], Awaitable[ClusterInfo | None]]
"""A function of a URL, a time limit, and whether an idle connection may be used. It returns the
node's view of the cluster, or None for another response. It keeps waiting after the time limit, and
raises ConnectionError after `LATE_S`.
"""
_Request: TypeAlias = "asyncio.Future[ClusterInfo | None]"


def with_jitter(seconds: float) -> float:
    """Shorten a time by up to 15 %. `random` belongs to the program, and may be seeded."""
    return seconds * (1 - 0.15 * os.urandom(1)[0] / 255)


class _SlowNode(msgspec.Struct):
    """A node that has a late probe in flight, or had one a moment ago."""

    request: _Request | None = None
    ended_at: float = inf
    """Time at which its last probe ended; infinite while one is in flight."""
    failures: int = 0
    """Number of late probes since the last response."""
    latencies_s: tuple[float, float] = (0.0, 0.0)
    """Durations of the last two late probes that got a response. One alone may be a pause."""
    expected_at: float = -inf
    """Time until which a response to `request` is expected, given those durations."""
    paused_until: float = -inf


class LateProbes:
    """The late probes of one client, at most one per node; used on its event loop."""

    def __init__(self, endpoints: Endpoints, ask: PatientAsk) -> None:
        self._endpoints = endpoints
        self._ask = ask
        self._slow: dict[str, _SlowNode] = {}
        self._requests: set[_Request] = set()

    def spared_nodes(self, awaited: Collection[str], now: float) -> set[str]:
        """Return the nodes whose late probe makes another one needless for now."""
        self._slow = {
            node: slow for node, slow in self._slow.items() if now < slow.ended_at + FORGET_S
        }
        return {node for node in self._slow if self._is_spared(node, awaited, now)}

    def _is_spared(self, node: str, awaited: Collection[str], now: float) -> bool:
        slow = self._slow[node]
        if slow.request is None:
            return False
        if now < slow.expected_at:
            return True
        if selection.may_be_balancer(self._endpoints, node):
            return slow.failures > IMMEDIATE_PROBES_OF_BALANCER and now < slow.paused_until
        if slow.failures <= IMMEDIATE_PROBES:
            return False
        if self._endpoints.is_direct(node) and notices_lost_packets():
            return True
        can_end_attempt = any(each != node for each in awaited)
        return not can_end_attempt or now < slow.paused_until

    async def ask(self, node: str, timeout_s: float) -> ClusterInfo | None:
        """Return the node's view, or None for another response. Raises ConnectionError."""
        began = monotonic()
        reuses_connection = True
        if (slow := self._slow.get(node)) is not None:
            slow.ended_at = inf
            reuses_connection = not slow.failures
        request = asyncio.ensure_future(self._ask(node, timeout_s, reuses_connection))
        self._requests.add(request)
        request.add_done_callback(partial(self._on_done, node, began))
        await asyncio.wait([request], timeout=timeout_s)
        if not request.done():
            self._record_late(node, request, began)
            raise ConnectionError(f"no response within {timeout_s:.1f} s")
        self._forget(node)
        try:
            return request.result()
        finally:
            del request  # a failure's traceback holds this frame: a cycle

    def _record_late(self, node: str, request: _Request, began: float) -> None:
        slow = self._slow.setdefault(node, _SlowNode())
        slow.failures += 1
        slow.paused_until = monotonic() + with_jitter(PAUSE_S)
        if slow.request is not None:
            # The second probe replaces the first: on a new connection, lost packets end it soon.
            if slow.failures != 2:
                request.cancel()
                return
            slow.request.cancel()
        slow.request = request
        slow.ended_at = inf
        if slow.failures == 1:
            slow.expected_at = began + SLOW_LATENCIES * min(slow.latencies_s)

    def _forget(self, node: str) -> None:
        slow = self._slow.pop(node, None)
        if slow is not None and slow.request is not None:
            slow.request.cancel()

    def _on_done(self, node: str, began: float, request: _Request) -> None:
        self._requests.discard(request)
        has_failed = request.cancelled() or request.exception() is not None
        slow = self._slow.get(node)
        if slow is None or slow.request is not request:
            return
        slow.request = None
        slow.ended_at = monotonic()
        slow.expected_at = -inf
        if has_failed:
            slow.latencies_s = (0.0, 0.0)
        else:
            slow.latencies_s = (slow.latencies_s[1], slow.ended_at - began)
            slow.failures = 0

    async def close(self) -> None:
        requests = [*self._requests]
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)
