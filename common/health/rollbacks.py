"""The finding and the note on a node whose disk was rolled back."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from .model import Finding
from .status import ClusterInfo, NodeInfo, member_of, node_finding

CODE: Final = "rolled_back"


def findings(status: ClusterInfo, views: Sequence[ClusterInfo]) -> Iterator[Finding]:
    for node in _rolled_back_nodes(status, views):
        if not node.has_rejoined:
            yield _finding(node, "It keeps its data, and has no vote until a leader has updated it")


def notes(status: ClusterInfo, views: Sequence[ClusterInfo]) -> Iterator[Finding]:
    for node in _rolled_back_nodes(status, views):
        if node.has_rejoined:
            yield _finding(node, "It has rejoined since")


def _rolled_back_nodes(status: ClusterInfo, views: Sequence[ClusterInfo]) -> Iterator[NodeInfo]:
    """Yield each as it sees itself, if its status is at hand, because that is newer."""
    first_hand = {view.node: member_of(view, view.node) for view in views}
    for node in status.nodes:
        own = first_hand.get(node.id) or node
        if own.rollback_reason is not None:
            yield own


def _finding(node: NodeInfo, state: str) -> Finding:
    reason = f"the disk of {node.id} was rolled back: {node.rollback_reason}. {state}"
    return node_finding(node, CODE, reason, "disk-gone")
