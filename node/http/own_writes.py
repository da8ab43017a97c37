"""A follower's brief wait for a write that it forwarded, so that the client can read it there.

Normally the write's response waits. A follower that is much slower than the leader would thereby
slow its writers down, so there the next read from the same address waits instead. If even the
whole wait is too short, nobody waits until the node has caught up.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from typing import Final

from ...replication.errors import NotCaughtUp
from ...replication.replica import Replica

APPLIED_S: Final = 0.2
"""Maximum wait, counted from the leader's response."""
SLOW_S: Final = 0.04
"""Duration above which a wait is slow, if it also took twice as long as the leader's response."""
SLOW_WAITS: Final = 5
"""Number of slow waits in a row after which writes stop waiting."""
RECHECK_S: Final = 5.0
"""Time after which a write waits again, to find out whether the node is still slow."""
_ADDRESSES_MAX: Final = 10_000


class OwnWrites:
    """The waits of one node, and the writes that were answered without one."""

    def __init__(self) -> None:
        self._slow_waits = 0
        self._recheck_at = -math.inf
        self._is_wait_enough = True
        self._last_index = 0
        self._deferred: dict[str | None, tuple[int, float]] = {}
        """The Raft index and the deadline of the wait that is left to reads, by client address."""

    async def after_writes(
        self, replica: Replica, addresses: Iterable[str | None], index: int, leader_s: float
    ) -> None:
        """Wait for the Raft index of writes that took `leader_s`, unless this node is slow."""
        clock = asyncio.get_running_loop().time
        began = clock()
        self._is_wait_enough |= replica.status.applied_index >= self._last_index
        self._last_index = index
        if began < self._recheck_at and len(self._deferred) < _ADDRESSES_MAX:
            for address in addresses if self._is_wait_enough else ():
                earlier, _ = self._deferred.get(address, (0, 0))
                self._deferred[address] = max(index, earlier), began + APPLIED_S
            return
        self._is_wait_enough = await _wait_applied(replica, index, APPLIED_S)
        now = clock()
        self._deferred = {key: wait for key, wait in self._deferred.items() if wait[1] > now}
        self._slow_waits = self._slow_waits + 1 if now - began > max(SLOW_S, 2 * leader_s) else 0
        if self._slow_waits >= SLOW_WAITS:
            self._recheck_at = now + RECHECK_S

    async def before_read(self, replica: Replica, address: str | None) -> None:
        """Wait for the writes from `address` that did not wait themselves."""
        if address in self._deferred:
            index, deadline = self._deferred[address]
            await _wait_applied(replica, index, deadline - asyncio.get_running_loop().time())


async def _wait_applied(replica: Replica, index: int, timeout_s: float) -> bool:
    try:
        await replica.reads.wait_applied(index, timeout_s=timeout_s)
    except NotCaughtUp:
        return False
    return True
