"""The other nodes as Raft sees them now: which are connected, which vote, and which count."""

from __future__ import annotations

from .members import Members
from .upstream import Peer, SyncObjAdapter


class _Peers(dict[str, Peer]):
    """The one `Peer` of each node id, created on first use."""

    def __missing__(self, node_id: str) -> Peer:
        self[node_id] = Peer(node_id)
        return self[node_id]


class Roster:
    """The sets of peers that follow from the newest config and from the connections.

    None of them includes this node.
    """

    def __init__(self, members: Members, raft: SyncObjAdapter) -> None:
        self._members = members
        self._raft = raft
        self.peers = _Peers()
        self.connected: set[Peer] = set()
        self.voters: set[Peer] = set()
        self.learners: set[Peer] = set()
        self.counted: set[Peer] = set()
        """The voters whose disk id matches the config; only they count towards commits."""
        self.disk_ids: dict[str, str] = {}
        """Disk id that each peer named in its `Hello`, by node id."""
        self.adopt_config()

    def adopt_config(self) -> None:
        """Take voters and learners from the newest config in the log, committed or not."""
        own_id = self._members.node_id
        others = [member for member in self._members.newest.members if member.id != own_id]
        self.voters = {self.peers[member.id] for member in others if member.is_voter}
        self.learners = {self.peers[member.id] for member in others if not member.is_voter}
        self._raft.other_voters = self.voters
        self._update_counted()

    def set_disk_id(self, peer: str, disk_id: str) -> None:
        self.disk_ids[peer] = disk_id
        self._update_counted()

    def is_quorum(self, count: int) -> bool:
        """Return whether `count` voters, this node included, are a majority."""
        return count > (len(self.voters) + 1) / 2

    def _update_counted(self) -> None:
        expected = self._members.newest.voters()
        heard = (node for node in self.voters if node.id in self.disk_ids)
        self.counted = {node for node in heard if expected[node.id] == self.disk_ids[node.id]}
