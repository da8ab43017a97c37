"""Admission of a node by its `Hello`, and a record of connections from other clusters."""

from __future__ import annotations

from ..raft.fence import succession_of
from ..raft.members import Members
from ..raft.messages import PROTOCOL, Hello, Refusal
from ..runtime import clock

MET_S = 10.0
"""Time for which a node of another cluster counts as running after its last connection."""


def admission_refusal(hello: Hello, members: Members) -> Refusal | None:
    """Return the refusal of a node that introduces itself; None if it is admitted.

    A node's own claim to be a member counts only after a long time without a leader, and never that
    of a removed node, which still has its key.
    """
    if hello.protocol != PROTOCOL:
        return Refusal(f"expected protocol {PROTOCOL}, got {hello.protocol}", is_stranger=False)
    if hello.target != members.node_id:
        return Refusal(f"this is {members.node_id}, not {hello.target}", is_stranger=False)
    succession = succession_of(members, hello.cluster_id)
    if succession is not None:
        new = succession.new_cluster_id
        reason = f"{hello.node} belongs to cluster {hello.cluster_id}, which {new} has replaced"
        return Refusal(reason, is_stranger=False, succession=succession)
    if hello.level < members.feature_level:
        reason = (
            f"{hello.node} runs a build that supports feature level {hello.level}, but the cluster "
            f"is at {members.feature_level}: start it with a newer build"
        )
        return Refusal(reason, is_stranger=False)
    cluster_id = members.cluster_id
    if cluster_id and hello.cluster_id and hello.cluster_id != cluster_id:
        return Refusal(f"{hello.node} belongs to cluster {hello.cluster_id}", is_stranger=False)
    if members.may_be_member(hello.node):
        return None
    is_newer = hello.members_index > members.index and cluster_id in (None, hello.cluster_id)
    if is_newer and members.is_leaderless and hello.node not in members.newest.former:
        return None
    return Refusal(
        f"{hello.node} is not a member of this cluster",
        is_stranger=not is_newer,
        has_leader=cluster_id is not None and not members.is_leaderless,
    )


class OtherClusters:
    """Members and former members that recently connected as nodes of another cluster."""

    def __init__(self) -> None:
        self._met: dict[str, tuple[str, float]] = {}

    def record(self, hello: Hello, members: Members) -> None:
        """Record a refused node if it is a known member that now belongs to another cluster."""
        if members.cluster_id is None or hello.cluster_id in (None, members.cluster_id):
            self.forget(hello.node)  # it has rejoined, or has an empty disk now
            return
        is_replaced = succession_of(members, hello.cluster_id) is not None
        is_known = members.newest.get(hello.node) is not None
        if is_known or (is_replaced and hello.node in members.newest.former):
            self._met[hello.node] = str(hello.cluster_id), clock.now()

    def forget(self, node: str) -> None:
        self._met.pop(node, None)

    def by_node(self, within_s: float = MET_S) -> dict[str, str]:
        """Return {node id: cluster id} for the nodes recorded in the last `within_s` seconds."""
        since = clock.now() - within_s
        return {node: cluster for node, (cluster, at) in sorted(self._met.items()) if at > since}
