"""Pacing of the probes of many waiting clients.

A client whose call is overdue asks each node for the status up to ten times a second. If that slows
the nodes or the clients, more calls become overdue, and the cluster never recovers.

A client has one probe per node in flight, so it sends fewer to a node that delays its responses.
A new leader responds to each client at first without a delay, so a failover takes no longer.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from ...replication.runtime.shared_poll import SharedPoll
from ..requests.context import Context

REPEAT_S: Final = 2.0
"""A connection that asks more than `ROUTINE_MAX` times within this time is probing."""
ROUTINE_MAX: Final = 2
"""A client with `read_from` checks the node of its long poll, and each follower, also while all is
well. If either check were delayed, it would take the poll for overdue and begin to probe, so that
the delays would never end.
"""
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
        self._added_at: OrderedDict[Hashable, list[float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._added_at)

    def add(self, connection: Hashable, now: float) -> int:
        """Add `connection`; return the number of its recent additions, up to `ROUTINE_MAX` + 1."""
        added_at = self._added_at
        while added_at and next(iter(added_at.values()))[-1] < now - REPEAT_S:
            added_at.popitem(last=False)
        recent = [at for at in added_at.pop(connection, ()) if at >= now - REPEAT_S]
        added_at[connection] = [*recent[-ROUTINE_MAX:], now]
        return len(added_at[connection])


class ProbePacing:
    """Decides which requests for the cluster's status wait."""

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
        if self._asking.add((connection, led_term), now) <= ROUTINE_MAX:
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
