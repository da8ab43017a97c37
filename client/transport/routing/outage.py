"""The pace of readers' retries, and of probes, while the cluster stays without a leader."""

from __future__ import annotations

from math import inf
from time import monotonic

from ..links.lifetime import Lifetime

LASTING_S = 3.0
"""Time without a leader after which this is an outage, and no longer an election."""
REQUEST_S = 0.25
"""Time for each node in a round of probes or of retries, during an outage."""
ROUND_S_MAX = 1.0
"""Longest time between two such rounds, however many nodes there are."""
_CHECK_S = 0.1
"""Interval at which a waiting call checks whether the outage is over."""


def round_s(nodes: int) -> float:
    """Return the time between two rounds that ask each of `nodes` during an outage."""
    return min(ROUND_S_MAX, REQUEST_S * nodes)


class Outage:
    """One client's knowledge of how long no node has named a leader."""

    def __init__(self, lifetime: Lifetime) -> None:
        self._lifetime = lifetime
        self._began = -inf
        self._seen_at = -inf
        """Time of the latest response, if that named no leader."""
        self._round_at = -inf
        """Time at which a call last began a round of retries in an outage."""

    def record_response(self, leader: str | None) -> None:
        """Note the leader that a node has named. A calling thread may do so too."""
        if leader:
            self._seen_at = -inf
            return
        now = monotonic()
        if now - self._seen_at > LASTING_S:  # there may have been a leader meanwhile
            self._began = now
        self._seen_at = now

    @property
    def is_lasting(self) -> bool:
        is_current = monotonic() - self._seen_at <= LASTING_S
        return is_current and self._seen_at - self._began >= LASTING_S

    async def wait_for_round(self, nodes: int, until: float) -> None:
        """Let the calls take turns with their rounds of retries, until one finds a leader.

        Returns by the time `until` at the latest, and when the client is closed.
        """
        while self.is_lasting and not self._lifetime.is_over:
            now = monotonic()
            if now >= self._round_at + round_s(nodes):
                self._round_at = now
                return
            if now >= until:
                return
            await self._lifetime.sleep(min(_CHECK_S, until - now))
