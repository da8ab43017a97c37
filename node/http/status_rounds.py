"""Rounds in which concurrent requests for the cluster's status share one computation.

A client whose call is overdue asks each node for the status up to ten times a second. If that slows
the nodes, more calls become overdue, and the cluster never recovers. Two rules prevent this:

- All requests that wait share the next computation. It begins after they have arrived, so no
  response is stale.
- During a flood, the next round is delayed. A client has one probe per node in flight, so it then
  sends fewer. Only requests that overlap count toward a flood: a sole caller never waits.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import cache, partial
from typing import Final

from ...common.health.status import ClusterInfo
from ..requests.admission.access import Caller
from ..requests.context import Context
from .status import assess_for, full_status

OVERLAPS_PER_S: Final = 200
"""Sustained rate of overlapping requests above which rounds are delayed."""
BURST_S: Final = 1.0
"""Time for which an unused share of that rate is saved up."""
DELAY_S_MAX: Final = 0.25
"""Longest delay of a round. Clients take a node for silent after a second."""


class _Round:
    """The requests that share a status. The first one to run after `is_due` computes it."""

    def __init__(self, context: Context) -> None:
        self.is_due = asyncio.Event()
        self.request_count = 0
        self._context = context
        self._assess: Callable[[Caller], ClusterInfo] | None = None

    def status_for(self, caller: Caller) -> ClusterInfo:
        if self._assess is None:
            self._assess = cache(partial(assess_for, self._context, full_status(self._context)))
        return self._assess(caller)


class StatusRounds:
    """The round that new requests join, and its schedule."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._next: _Round | None = None
        self._due_at = -math.inf
        """Earliest time of the next round; up to `BURST_S` in the past counts as credit."""

    async def status_for(self, caller: Caller) -> ClusterInfo:
        """Return an `assessed_status` that is newer than this call. Raises Problem `not_ready`."""
        if self._next is None:
            self._next = _Round(self._context)
            loop = asyncio.get_running_loop()
            loop.call_later(max(0.0, self._due_at - loop.time()), self._release, self._next)
        joined = self._next
        joined.request_count += 1
        await joined.is_due.wait()
        return joined.status_for(caller)

    def _release(self, due: _Round) -> None:
        now = asyncio.get_running_loop().time()
        cost_s = (due.request_count - 1) / OVERLAPS_PER_S
        due_at = max(self._due_at, now - BURST_S) + cost_s
        self._due_at = min(due_at, now + DELAY_S_MAX)
        self._next = None
        due.is_due.set()
