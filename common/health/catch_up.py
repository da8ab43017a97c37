"""The note on a node that catches up by fetching a snapshot."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from ..units import approx_duration, approx_size
from .model import CatchUp, Finding
from .status import ClusterInfo, member_of, node_finding

CODE: Final = "catch_up_progress"


def notes(status: ClusterInfo, views: Sequence[ClusterInfo] = ()) -> Iterator[Finding]:
    """Yield the notes. A node's own view comes first, since an older leader has no progress."""
    first_hand = {view.node: member_of(view, view.node) for view in views}
    for node in status.nodes:
        own = first_hand.get(node.id) or node
        if own.catch_up is not None:
            reason = f"{node.id} is catching up: {_describe(own.catch_up)}"
            yield node_finding(node, CODE, reason, "peer-down")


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
