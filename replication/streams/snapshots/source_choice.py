"""The choice of the node from which a snapshot's segments are fetched.

Replicas' segments are identical byte for byte, so any node that has them will do. If the leader is
far away and such a node is near, fetching from it saves cross-site traffic. If several nearby nodes
fetch at once, the one with the lowest id goes first, and the others then fetch from it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from ...raft.messages import Reach
from ...runtime import clock

FAR_S = 0.01
"""Round-trip time above which a leader may count as far away."""
NEARER = 3
"""Minimum factor by which a neighbour's round trip must be shorter than the leader's."""
PATIENCE_S = 60.0
"""Time to wait for nearby nodes whose own fetch makes no progress, before using the leader."""
SHUN_S = 5.0
"""Time for which a nearby node is not asked again after a failed request."""


class PeerDistance(NamedTuple):
    """A reachable peer, with the shortest round trip to it so far."""

    round_trip_s: float
    reach: Reach | None


class SourceChooser:
    def __init__(self, node_id: str, peers: Callable[[], Mapping[str, PeerDistance]]) -> None:
        self._node_id = node_id
        self._peers = peers
        self._shunned_until: dict[str, float] = {}
        self._progress = (-1, 0.0)
        """Total bytes fetched by the nearby nodes being waited for, and when that last changed."""

    def source(self, leader: str, index: int) -> str | None:
        """Return the node to fetch the snapshot at Raft index `index` from; None to wait."""
        peers, now = self._peers(), clock.now()
        far_s = peers[leader].round_trip_s if leader in peers else 0.0
        near = {
            peer: reach
            for peer, (round_trip_s, reach) in peers.items()
            if reach is not None
            and max(FAR_S, NEARER * round_trip_s) < far_s
            and self._shunned_until.get(peer, now) <= now
        }
        for peer, reach in near.items():
            if reach.has_index >= index:
                return peer
        earlier = [reach.fetched_bytes for peer, reach in near.items() if peer < self._node_id]
        fetched = [size for size in earlier if size is not None]
        if not fetched:
            return leader
        if sum(fetched) != self._progress[0]:
            self._progress = sum(fetched), now
        return None if now < self._progress[1] + PATIENCE_S else leader

    def record_failure(self, peer: str) -> None:
        self._shunned_until[peer] = clock.now() + SHUN_S
