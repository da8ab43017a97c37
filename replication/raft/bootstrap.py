"""Who has to be there before a node may lead, and who of them is missing.

Where the log names the members, a majority of the voters elects. A cluster that is yet to be
founded takes *all* nodes that the settings name, each with an empty disk. A majority of empty disks
would not do: they may have replaced those of a cluster whose data the others still have.

Somebody who knows that a node is lost can have the cluster founded without it (`go_without`),
unless a node that is there has data.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet

from .members import Member, Members
from .messages import Hello


class Bootstrap:
    """The other nodes, as one node sees them while nobody leads."""

    def __init__(self, members: Members, is_connected: Callable[[str], bool]) -> None:
        self._members = members
        self._is_connected = is_connected
        self._hellos: dict[str, Hello] = {}
        """What the others said of themselves."""
        self._lost: frozenset[str] = frozenset()
        """Nodes without which the cluster is founded."""

    def introduced(self, hello: Hello) -> None:
        self._hellos[hello.node] = hello

    def go_without(self, lost: frozenset[str]) -> None:
        self._lost = lost

    def suffices(self, others: AbstractSet[str]) -> bool:
        """Do this node's vote and those of `others` make it the leader?"""
        voters = self._members.newest.voters().keys() - {self._members.node_id}
        if self._members.is_known:
            return 2 * (1 + len(others & voters)) > len(voters) + 1
        return others >= voters - self._lost

    def may_vote(self, addressed: str | None) -> bool:
        """May this node vote when asked for the vote of that disk id? See `Members.may_vote`.

        Nobody helps to found a cluster beside a node that is there and has data.
        """
        return self._members.may_vote(addressed) and (addressed is not None or not self.keepers())

    def may_stand(self) -> bool:
        return self._members.is_voter and (self._members.is_known or self.may_vote(None))

    def keepers(self) -> list[str]:
        """The nodes that are there and would not found a cluster."""
        there = filter(self._is_connected, self._hellos)
        return [node for node in there if not self._hellos[node].is_empty]

    def awaited(self) -> dict[str, str]:
        """The nodes for which this one waits while nobody leads, and what is wrong with each."""
        me = self._members.node_id
        others = (each for each in self._members.newest.members if each.is_voter and each.id != me)
        reasons = {other.id: self._why_awaited(other) for other in others}
        return {node: reason for node, reason in reasons.items() if reason is not None}

    def _why_awaited(self, member: Member) -> str | None:
        hello = self._hellos.get(member.id)
        if hello is None or not self._is_connected(member.id):
            return None if member.id in self._lost else "cannot be reached"
        if self._members.is_known:
            is_known = member.disk_id in (None, hello.disk_id)
            return None if is_known else "has lost its data, or has another disk"
        if hello.is_empty:
            return None
        if hello.cluster_id is not None:
            return f"has data of cluster {hello.cluster_id}"
        return "has data" if hello.members_index else "waits to be added to a cluster"
