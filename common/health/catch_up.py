"""The findings and notes on a node that catches up by fetching a snapshot."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from ..units import approx_duration, approx_size
from .model import CatchUp, Finding
from .status import ClusterInfo, NodeInfo, member_of, node_finding

CODE: Final = "catch_up_progress"


def findings(status: ClusterInfo, views: Sequence[ClusterInfo]) -> Iterator[Finding]:
    """Yield a finding if the leader's snapshot has damage that no fetch can get past."""
    leader = member_of(status, status.leader)
    if leader is None or not leader.unrepaired_places:
        return
    if blocked := [node.id for node, _ in _fetching_nodes(status, views)]:
        reason = (
            f"{', '.join(blocked)} cannot fetch all records: the leader {leader.id} has damage of"
            " which no reachable node has a good copy. Keep all old data folders and backups"
        )
        yield node_finding(leader, "catch_up_blocked", reason, "damaged-files")


def notes(status: ClusterInfo, views: Sequence[ClusterInfo] = ()) -> Iterator[Finding]:
    for node, catch_up in _fetching_nodes(status, views):
        reason = f"{node.id} is catching up: {_describe(catch_up)}"
        yield node_finding(node, CODE, reason, "peer-down")


def _fetching_nodes(
    status: ClusterInfo, views: Sequence[ClusterInfo]
) -> Iterator[tuple[NodeInfo, CatchUp]]:
    """Yield each with its progress. Its own view comes first, because that is newer."""
    first_hand = {view.node: member_of(view, view.node) for view in views}
    for node in status.nodes:
        own = first_hand.get(node.id) or node
        if own.catch_up is not None:
            yield node, own.catch_up


def _describe(catch_up: CatchUp) -> str:
    total = approx_size(catch_up.total_bytes)
    if catch_up.fetched_bytes >= catch_up.total_bytes:
        return f"it has fetched {total} (100%), and has yet to install the snapshot"
    percent = 100 * catch_up.fetched_bytes // catch_up.total_bytes
    fetched = f"it has fetched {approx_size(catch_up.fetched_bytes)} of {total} ({percent}%)"
    if catch_up.remaining_ms is None:
        return f"{fetched}; the time left is unknown"
    whole_seconds_ms = max(1000, round(catch_up.remaining_ms, -3))
    return f"{fetched}, about {approx_duration(whole_seconds_ms)} left"
