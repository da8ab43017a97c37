"""The short periods in which a leader hears nothing from a follower.

Round trips are sampled once a second, which can miss a link that is down half of the time. A
follower responds to every heartbeat, even while its disk is slow, so its silences show each outage.
"""

from __future__ import annotations

from statistics import median_low
from typing import NamedTuple

HORIZON_S = 6.0
COVERED_S = 1.2
"""Time within the horizon that outages must cover, not counting the longest."""
RECENT_S = 1.0
"""Time after its last outage at which a link counts as recovered."""
MISSED_HEARTBEATS = 2
"""Number of heartbeat periods that a silence must exceed to be an outage."""


class Outage(NamedTuple):
    length_s: float
    ended_at: float
    """The last time at which the follower was seen to be silent."""


class LinkOutages:
    """The outages of each follower within the last HORIZON_S."""

    def __init__(self) -> None:
        self._outages: dict[str, list[Outage]] = {}

    def observe(self, silences_s: dict[str, float], heartbeat_s: float, now: float) -> None:
        """Record the time since each follower was last heard, and forget old outages."""
        for peer, silence_s in silences_s.items():
            if silence_s > MISSED_HEARTBEATS * heartbeat_s:
                outages = self._outages.setdefault(peer, [])
                if outages and outages[-1].ended_at > now - silence_s:
                    outages.pop()  # the same outage, which has grown
                outages.append(Outage(silence_s, now))
        for peer, outages in [*self._outages.items()]:
            outages[:] = [each for each in outages if each.ended_at > now - HORIZON_S]
            if not outages:
                del self._outages[peer]

    @property
    def are_repeated(self) -> bool:
        return any(len(outages) > 1 for outages in self._outages.values())

    def sustained_s(self, peer: str, now: float) -> float:
        """Return a low estimate, which neither one outage nor a fault that has ended raises."""
        outages = self._outages.get(peer)
        if not outages or outages[-1].ended_at < now - RECENT_S:
            return 0.0
        lengths_s = sorted(each.length_s for each in outages)[:-1]
        return median_low(lengths_s) if sum(lengths_s) >= COVERED_S else 0.0

    def longest_s(self, peer: str) -> float:
        """Return a high estimate."""
        return max((each.length_s for each in self._outages.get(peer, ())), default=0.0)
