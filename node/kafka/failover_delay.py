"""The delay of administrative requests that may have been sent before a failover.

When the network returns, TCP delivers a request whose client has long closed the connection, and
has repeated the request elsewhere. The close would cancel the request, but arrives a round trip
later. So a request that could undo newer work first waits for that close.
"""

from __future__ import annotations

import asyncio
from typing import Final

from ..requests.context import Context

DELAY_S: Final = 1.0


class FailoverDelay:
    """The leadership under which one connection was last known to be in use."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._known = self._leadership()

    async def wait(self) -> bool:
        """Wait, if the term has changed or a leader was missing since the opening or last wait.

        Return whether it has waited. Other requests prove nothing about the connection: they may be
        just as late.
        """
        leadership = self._leadership()
        if leadership is None or leadership == self._known:
            return False
        await asyncio.sleep(DELAY_S)
        self._known = leadership
        return True

    def _leadership(self) -> tuple[int, int] | None:
        """Return a value that each outage changes; None while no leader could execute a request."""
        replica = self._context.replica
        if replica is None or replica.status.leader_id is None:
            return None
        return replica.status.term, self._context.fitness.leaderless_checks
