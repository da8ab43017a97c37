"""Probes that outlast their time limit, so that a slow node gets no new connection for each one.

Ending a request closes its connection, and the next costs the node a TLS handshake. So a probe that
is overdue counts as failed, but stays in flight, and holds back the node's further probes. A node
that was only slow or paused responds to it as soon as it can.

That response may also be lost, although a new connection would get one. Further probes are
therefore only rationed.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial
from math import inf
from time import monotonic
from typing import TypeAlias

from ..models.cluster import ClusterInfo

LATE_S = 30.0
"""Time after which an overdue probe is ended too."""
RATION_S = (1.7, 2.0)
"""Range of the random time from the client's latest new connection to a rationed probe."""
FREE_PROBES = 1
"""Number of probes that follow a node's overdue one at once: its connection may have been old."""
FREE_PROBES_OF_BALANCER = 3
"""The same for a load balancer, which may pass each connection to another node."""
SLOW_LATENCIES = 2
"""Multiple of a slow node's latency within which its next response is expected."""

Ask: TypeAlias = Callable[[str, float], Awaitable[ClusterInfo | None]]
"""A function of a URL and a timeout that returns the node's view of the cluster, or None for
another response. It raises ConnectionError if there is none.
"""
_Request: TypeAlias = "asyncio.Future[ClusterInfo | None]"


@dataclass(slots=True)
class _SlowNode:
    """A node whose latest probe was overdue."""

    request: _Request | None = None
    """The overdue probe that is still in flight."""
    expected_at: float = -inf
    """Time before which the lack of a response to `request` is no surprise."""
    latency_s: float = 0.0
    """Duration of the latest overdue probe that got a response."""
    failures: int = 0
    """Number of overdue probes since that response."""
    probed_at: float = -inf


class LateProbes:
    """The overdue probes of one client, at most one per node; used on its event loop.

    `on_response` is called with the URL, the view and the duration of each that gets a response.
    """

    def __init__(
        self,
        ask: Ask,
        on_response: Callable[[str, ClusterInfo | None, float], None],
        may_be_balancer: Callable[[str], bool],
    ) -> None:
        self._ask = ask
        self._on_response = on_response
        self._may_be_balancer = may_be_balancer
        self._slow: dict[str, _SlowNode] = {}
        self._requests: set[_Request] = set()
        self._ration_at = -inf
        """Time from which a rationed probe may be sent."""

    def record_connection(self) -> None:
        """Postpone the rationed probe: any new connection can show that the nodes are back."""
        self._ration_at = monotonic() + random.uniform(*RATION_S)

    def select(self, nodes: Iterable[str], awaited: Collection[str], now: float) -> list[str]:
        """Return those of `nodes` that may be probed now, and count their probes as sent.

        The `awaited` nodes get a rationed probe last: only another's response can end an attempt.
        """
        selected, rationed = [], []
        for node in nodes:
            slow = self._slow.get(node)
            if slow is None or slow.request is None:
                selected.append(node)
            elif now >= slow.expected_at:
                (selected if self._is_free(node, slow) else rationed).append(node)
        if rationed and now >= self._ration_at:
            others = [node for node in rationed if node not in awaited]
            selected.append(min(others or rationed, key=lambda node: self._slow[node].probed_at))
            self.record_connection()
        return selected

    def _is_free(self, node: str, slow: _SlowNode) -> bool:
        free = FREE_PROBES_OF_BALANCER if self._may_be_balancer(node) else FREE_PROBES
        return slow.failures <= free

    async def ask(self, node: str, timeout_s: float) -> ClusterInfo | None:
        """Probe `node`; see `Ask`."""
        began = monotonic()
        request = asyncio.ensure_future(self._ask(node, LATE_S))
        self._requests.add(request)
        request.add_done_callback(partial(self._on_done, node, began))
        await asyncio.wait([request], timeout=timeout_s)
        if request.done():
            self._forget(node)
            return request.result()
        self._record_overdue(node, request, began)
        raise ConnectionError(f"no response within {timeout_s:.1f} s")

    def _record_overdue(self, node: str, request: _Request, began: float) -> None:
        slow = self._slow.setdefault(node, _SlowNode())
        slow.failures += 1
        slow.probed_at = began
        if slow.request is not None:
            # The second probe replaces the first: on a new connection, lost packets end it soon.
            if slow.failures != 2:
                request.cancel()
                return
            slow.request.cancel()
        slow.request = request
        slow.expected_at = began + SLOW_LATENCIES * slow.latency_s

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
        if not has_failed:
            slow.latency_s = monotonic() - began
            slow.failures = 0
            self._on_response(node, request.result(), slow.latency_s)

    async def close(self) -> None:
        requests = [*self._requests]
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)
