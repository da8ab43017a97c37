"""The fence, which stops a cluster that another one has replaced.

A forced recovery records a `Succession` in the new cluster's list of members. A node of the old
cluster that dials one of the new is refused, and the refusal carries the succession. From then on
that node is *fenced*: it neither leads, votes, follows nor serves records, and it refuses its old
peers in the same way, which fences them too.

A node accepts a succession only if all of this holds:

- It arrives on a connection that the node itself opened to a member, at an address from its log or
  settings. So an incoming connection can never fence a node, and TLS authenticates the member.
- It names this cluster, and the disk of one of its members as the origin of the new one.
- No operator has overruled it on this node.
"""

from __future__ import annotations

import logging

from ...storage.folder.node_mark import Succession
from .members import Members

logger = logging.getLogger(__name__)


def succession_of(members: Members, cluster_id: str | None) -> Succession | None:
    """Return the record that the cluster `cluster_id` was replaced, if this node has one."""
    known = (members.fenced_by, *members.newest.successions)
    return next((each for each in known if each and each.old_cluster_id == cluster_id), None)


def apply_succession(members: Members, peer: str, succession: Succession) -> bool:
    """Fence this node if `succession` replaces its cluster; return whether it is newly fenced.

    `peer` sent it in a refusal, at an address from the log or the settings.
    """
    origin = members.newest.get(succession.node)
    if (
        members.fenced_by is not None
        or members.newest.get(peer) is None
        or succession.old_cluster_id != members.cluster_id
        or origin is None
        or origin.disk_id != succession.disk_id
        or succession.new_cluster_id in members.overruled
    ):
        return False
    members.fenced_by = succession
    logger.warning(
        "this node is fenced: its cluster was replaced",
        extra={"peer": peer, "by": succession.new_cluster_id},
    )
    return True


def why_fenced(succession: Succession) -> str:
    return (
        f"this node is fenced: cluster {succession.new_cluster_id}, recovered from the data of "
        f"{succession.node}, has replaced its cluster"
    )
