"""Pacing of the probes of many waiting clients.

A client whose call is overdue asks each node for the status up to ten times a second. If that slows
the nodes or the clients, more calls become overdue, and the cluster never recovers.

A client has one probe per node in flight, so it sends fewer to a node that delays its responses.
A new leader responds to each client once without a delay, so a failover takes no longer.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from ...replication.runtime.shared_poll import SharedPoll
from ..requests.context import Context

REPEAT_S: Final = 2.0
"""A connection that asks for the status again within this time is probing."""
PROBING_MAX: Final = 300
"""Number of probing connections, at all nodes together, above which probes are delayed."""
DELAY_S_MAX: Final = 0.7
"""Longest delay of a probe. Clients take a node for silent after a second."""
ROUND_S: Final = 0.1
"""Delays end at multiples of this time, so that many probes share a computation of the status."""
_POLL_S: Final = 0.02


class _RecentConnections:
    """The connections that were added within `REPEAT_S` of the last one."""

    def __init__(self) -> None:
        self._added_at: OrderedDict[Hashable, float] = OrderedDict()

    def __len__(self) -> int:
        return len(self._added_at)

    def add(self, connection: Hashable, now: float) -> bool:
        """Add `connection`, and return whether it was there already."""
        added_at = self._added_at
        while added_at and next(iter(added_at.values())) < now - REPEAT_S:
            added_at.popitem(last=False)
        was_there = added_at.pop(connection, None) is not None
        added_at[connection] = now
        return was_there


class ProbePacing:
    """Decides which requests for the cluster's status wait. A connection's first never does."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._asking = _RecentConnections()
        self._probing = _RecentConnections()
        self._leadership = SharedPoll(self._is_leader, _POLL_S)

    async def pace(self, connection: Hashable) -> None:
        """Wait until a request on `connection` may be served. Raises Problem `not_ready`."""
        now = asyncio.get_running_loop().time()
        status = self._context.live_replica().status
        led_term = status.term if status.is_leader else None
        if not self._asking.add((connection, led_term), now):
            return
        self._probing.add(connection, now)
        if len(self._probing) * len(status.member_ids) <= PROBING_MAX:
            return
        delay_s = DELAY_S_MAX - now % ROUND_S
        if status.is_leader:
            await asyncio.sleep(delay_s)
        else:
            await self._leadership.wait(delay_s)

    def _is_leader(self) -> bool:
        replica = self._context.replica
        return replica is not None and replica.status.is_leader
