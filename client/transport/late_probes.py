"""Probes that outlast their time limit, so that a slow node gets no new connection for each one.

Ending a request closes its connection, and the next costs the node a TLS handshake. So a late probe
counts as failed, but stays in flight and holds back the node's further probes. Its response is
ignored, except that probing resumes on the same connection.

A proxy may have lost that response, although a new connection would get one. Further probes
therefore continue, at a rate that falls with the length of the silence.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial
from math import inf
from time import monotonic
from typing import TypeAlias

from ..models.cluster import ClusterInfo

LATE_S = 30.0
"""Time after which a late probe is ended too."""
PERIOD_S = 2.0
"""Longest time between a silent node's connections, or later between all silent nodes'."""
IMMEDIATE_PROBES = 1
"""Number of probes that follow a late one without a pause: its connection may have been dead."""
IMMEDIATE_PROBES_OF_BALANCER = 3
"""The same for a load balancer, which may pass each connection to another node."""
PERIODIC_PROBES = 3
"""Number of further probes, after which the silent nodes take turns."""
RETRY_MARGIN_S = 0.5
"""Further wait after a call's connection, whose retry would follow a probe within moments."""
SLOW_LATENCIES = 2
"""Multiple of a slow node's latency within which its next response is expected."""
SLOW_S_MAX = 10.0
"""Upper limit of that time."""

Ask: TypeAlias = Callable[[str, float], Awaitable[ClusterInfo | None]]
"""A function of a URL and a time limit that returns the node's view of the cluster, or None for
another response. It raises ConnectionError if there is none.
"""
_Request: TypeAlias = "asyncio.Future[ClusterInfo | None]"


def with_jitter(seconds: float) -> float:
    """Shorten a time by up to 15 %. `random` belongs to the program, and may be seeded."""
    return seconds * (1 - 0.15 * os.urandom(1)[0] / 255)


@dataclass(slots=True)
class _SlowNode:
    """A node that has a late probe in flight, or had one a moment ago."""

    request: _Request | None = None
    ended_at: float = inf
    """Time at which `request` ended; infinite while there is one."""
    latency_s: float = 0.0
    """Duration of the last late probe that got a response."""
    expected_at: float = -inf
    """Time until which a response to `request` is expected, given `latency_s`."""
    failures: int = 0
    """Number of late probes since the last response."""
    connected_at: float = -inf
    """Time of the latest probe, or of a call's new connection."""
    period_s: float = PERIOD_S


class LateProbes:
    """The late probes of one client, at most one per node; used on its event loop.

    Its function `ask` must keep waiting for a response after the time limit, for up to `LATE_S`.
    """

    def __init__(self, ask: Ask, may_be_balancer: Callable[[str], bool]) -> None:
        self._ask = ask
        self._may_be_balancer = may_be_balancer
        self._slow: dict[str, _SlowNode] = {}
        self._requests: set[_Request] = set()
        self._turn_at = -inf
        """Time from which the period until the next turn counts."""

    def record_connection(self, node: str) -> None:
        """Note a new connection, which shows as well as a probe whether `node` is back.

        It takes the next turn, unless the previous connection went to that node too.
        """
        if (slow := self._slow.get(node)) is not None:
            now = monotonic()
            if slow.connected_at < max(each.connected_at for each in self._slow.values()):
                self._turn_at = now + RETRY_MARGIN_S
            slow.connected_at = now

    def select(self, nodes: Iterable[str], awaited: Collection[str], now: float) -> list[str]:
        """Return those of `nodes` that may be probed now, and count their probes as sent.

        The `awaited` nodes come last, since only another node's response can end an attempt.
        """
        self._slow = {
            node: slow for node, slow in self._slow.items() if now < slow.ended_at + PERIOD_S
        }
        selected: list[str] = []
        queued: list[str] = []
        for node in nodes:
            slow = self._slow.get(node)
            if slow is None or slow.request is None:
                selected.append(node)
                continue
            if now < slow.expected_at:
                continue
            repeats = slow.failures - self._immediate_probes(node)
            if repeats <= 0:
                selected.append(node)
            elif now >= slow.connected_at + slow.period_s:
                has_own_period = repeats <= PERIODIC_PROBES and node not in awaited
                (selected if has_own_period else queued).append(node)
        self._count_probes(selected, now)
        if queued:
            first = min(queued, key=lambda node: (node in awaited, self._slow[node].connected_at))
            if now >= self._turn_at + self._slow[first].period_s:
                self._count_probes([first], now)
                selected.append(first)
        return selected

    def _immediate_probes(self, node: str) -> int:
        return IMMEDIATE_PROBES_OF_BALANCER if self._may_be_balancer(node) else IMMEDIATE_PROBES

    def _count_probes(self, nodes: Iterable[str], now: float) -> None:
        for node in nodes:
            if (slow := self._slow.get(node)) is not None:
                slow.connected_at = self._turn_at = now

    async def ask(self, node: str, timeout_s: float) -> ClusterInfo | None:
        """Probe `node`; see `Ask`."""
        began = monotonic()
        request = asyncio.ensure_future(self._ask(node, timeout_s))
        self._requests.add(request)
        request.add_done_callback(partial(self._on_done, node, began))
        if (slow := self._slow.get(node)) is not None:
            slow.ended_at = inf
        await asyncio.wait([request], timeout=timeout_s)
        if request.done():
            self._forget(node)
            return request.result()
        self._record_late(node, request, began)
        raise ConnectionError(f"no response within {timeout_s:.1f} s")

    def _record_late(self, node: str, request: _Request, began: float) -> None:
        slow = self._slow.setdefault(node, _SlowNode(connected_at=began))
        slow.failures += 1
        slow.period_s = with_jitter(PERIOD_S)
        if slow.request is not None:
            # The second probe replaces the first: on a new connection, lost packets end it soon.
            if slow.failures != 2:
                request.cancel()
                return
            slow.request.cancel()
        slow.request = request
        slow.ended_at = inf
        slow.expected_at = began + min(SLOW_S_MAX, SLOW_LATENCIES * slow.latency_s)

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
        if has_failed:
            slow.latency_s = 0.0
        else:
            slow.latency_s = slow.ended_at - began
            slow.failures = 0

    async def close(self) -> None:
        requests = [*self._requests]
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)
