"""The outlook for appends if some voters stop, for `cute cluster can-stop` and `may_fail`.

The outlook finds each voter that could lead afterwards, and follows the transfers that it would
make. Every leader at which they can end must accept and commit appends. The rules for both are the
leader's own (`leadership.py`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import combinations
from typing import Final

from .leadership import Voter, is_electable, majority_has_room, may_succeed, successor_rank
from .resources import DISK_HUNG_MS, has_full_disk, refuses_appends
from .status import ClusterInfo, NodeInfo, member_of, quorum_size, voters_of

ELECTABLE_MS: Final = 1_000
"""Round-trip time up to which voters elect a leader with the default timeouts."""
_EARLIER_RELEASES: Final = tuple(f"0.{minor}." for minor in range(8))
"""The releases whose leaders never hand over to a drained voter, and ignore a successor's links."""
_DISKS: Final = ("full", "low", "ok")
"""The values of `NodeInfo.last_disk`, the worst first."""


def why_cannot_acknowledge(status: ClusterInfo, node: NodeInfo) -> str | None:
    """Return why appends cannot rely on a voter, as the words after its name; None if they can."""
    if not node.connected:
        return "cannot be reached"
    if cannot_write(node):
        return "has a disk that does not respond"
    if has_full_disk(node):
        return "has a full disk"
    links = node.links_ms or {}
    nearest_ms = min(filter(None, (links.get(each.id) for each in voters_of(status))), default=0)
    if _is_too_far(node, nearest_ms):
        return "has round trips that are too long for an election"
    return None


def cannot_write(node: NodeInfo) -> bool:
    return (node.wal_wait_ms or 0) > DISK_HUNG_MS


def _is_too_far(node: NodeInfo, round_trip_ms: float) -> bool:
    timeout_ms = (node.settings or {}).get("election_timeout_max", 0)
    return round_trip_ms > max(ELECTABLE_MS, timeout_ms) and not node.links_are_full


def hidden_voters(status: ClusterInfo) -> set[str]:
    """Return the voters that other voters hear, but the responding node does not."""
    voters = voters_of(status)
    heard = {peer for node in voters for peer in node.links_ms or ()}
    return {node.id for node in voters if not node.connected and node.id in heard}


class Outlook:
    """The voters of a cluster, their disks and their links. It assumes the worst of a disk that the
    status does not show.
    """

    def __init__(
        self, status: ClusterInfo, views: Sequence[ClusterInfo] = (), *, connecting_ms: int = 0
    ) -> None:
        """Read the cluster from `status`, and its `hidden_voters` from their own `views`.

        A node whose uptime is below `connecting_ms` is assumed to get all its links.
        """
        self._status = status
        self._connecting_ms = connecting_ms
        hidden = hidden_voters(status)
        own = {view.node: member_of(view, view.node) for view in views if view.node in hidden}
        self._nodes = {node.id: own.get(node.id) or node for node in voters_of(status)}
        self._running = {node.id for node in voters_of(status) if node.connected} | hidden
        self._working = {
            name for name, node in self._nodes.items() if not why_cannot_acknowledge(status, node)
        }
        self._last_disks = _last_disks(status, self._nodes)

    def why_appends_stop(self, stopped: Collection[str]) -> str | None:
        """Return why appends may stop for good without the voters `stopped`; None if they go on."""
        leader, running = self._status.leader, self._running - {*stopped}
        if leader is not None and leader in running:
            return self._why_leader_fails(leader, running)
        # A voter that gets no entries from the present leader cannot win an election.
        eligible = sorted((running & self._working) - hidden_voters(self._status))
        if candidates := [name for name in eligible if self._can_win(name, running)]:
            return self._why_any_fails(candidates, running)
        return f"no leader could be elected: {self._describe_links(running)}"

    # ---- leaders

    def _why_any_fails(self, leaders: Iterable[str], running: set[str]) -> str | None:
        return next(filter(None, (self._why_leader_fails(name, running) for name in leaders)), None)

    def _why_leader_fails(self, name: str, running: set[str]) -> str | None:
        """Return why appends fail under this leader, or under one to which it hands over."""
        leader, linked = self._voter(name, running), self._linked(name, running)
        connected = [self._voter(peer, running) for peer in linked]
        absent = [self._recall(name, peer) for peer in self._nodes if peer not in (name, *linked)]
        has_room = majority_has_room(connected, absent, is_leader_short=leader.is_short)
        if leader.is_drained or (leader.is_short and has_room):
            successors = self._successors(leader, connected)
            if any(not each.is_electable for each in successors):
                return f"{name} would hand over in vain: {self._describe_links(running)}"
            if successors:
                return self._why_any_fails((each.id for each in successors), running)
        if not has_room:
            return self._describe_shortage([leader, *connected], absent)
        if leader.is_short:
            return f"{name} would lead, but is low on disk space and has no voter to hand over to"
        if 1 + len(self._working.intersection(linked)) < quorum_size(self._status):
            return f"{name} would lead with too few working voters: {self._describe_links(running)}"
        return None

    def _successors(self, leader: Voter, followers: list[Voter]) -> list[Voter]:
        """Return the followers among which a leader that must hand over would choose."""
        version = self._nodes[leader.id].version
        if version is None or version.startswith(_EARLIER_RELEASES):
            return [each for each in followers if not (each.is_short or each.is_drained)]
        fit = [each for each in followers if may_succeed(each, is_leader_short=leader.is_short)]
        best = max(map(successor_rank, fit), default=None)
        return [each for each in fit if successor_rank(each) == best]

    def _voter(self, name: str, running: set[str]) -> Voter:
        """Return a voter as a leader that hears it would know it."""
        node = self._nodes[name]
        return _voter_with(name, _disk_of(node))._replace(
            is_drained=node.drained, is_electable=self._can_win(name, running)
        )

    def _recall(self, leader: str, name: str) -> Voter:
        """Return a voter as a leader that does not hear it would count it."""
        if leader == self._status.leader and name in self._last_disks:
            return _voter_with(name, self._last_disks[name])
        node = self._nodes[name]
        was_heard = node.connected and self._are_linked(leader, name)
        return _voter_with(name, _disk_of(node) if was_heard else "ok")

    # ---- links

    def _can_win(self, name: str, running: set[str]) -> bool:
        near = [peer for peer in self._linked(name, running) if not self._is_far(name, peer)]
        return is_electable(name, near, self._nodes)

    def _linked(self, name: str, running: set[str]) -> list[str]:
        return [peer for peer in sorted(running - {name}) if self._are_linked(name, peer)]

    def _are_linked(self, first: str, second: str) -> bool:
        ends = (self._nodes[first], second), (self._nodes[second], first)
        if any(0 < (node.uptime_ms or 0) < self._connecting_ms for node, _ in ends):
            return True
        return all(node.links_ms is None or peer in node.links_ms for node, peer in ends)

    def _is_far(self, first: str, second: str) -> bool:
        ends = (self._nodes[first], second), (self._nodes[second], first)
        if any(node.links_are_full for node, _ in ends):
            return False
        return any(_is_too_far(node, (node.links_ms or {}).get(peer) or 0) for node, peer in ends)

    # ---- reasons

    def _describe_links(self, running: set[str]) -> str:
        faults = []
        for first, second in combinations(sorted(running), 2):
            if not self._are_linked(first, second):
                faults.append(f"{first} cannot reach {second}")
            elif self._is_far(first, second):
                faults.append(f"the round trips between {first} and {second} are too long")
        return " and ".join(faults) or "too few voters would run"

    def _describe_shortage(self, present: list[Voter], absent: list[Voter]) -> str:
        faults = []
        for voter in sorted(each for each in (*present, *absent) if each.is_short):
            node = member_of(self._status, voter.id)
            assert node is not None
            if voter in absent and node.last_disk is not None:
                fault = f"cannot be reached, and its disk was {node.last_disk}"
            elif self._nodes[voter.id].connected:
                fault = "has a full disk" if voter.is_full else "is low on disk space"
            else:
                fault = "cannot be reached, so its disk may be full"
            faults.append(f"{voter.id} {fault}")
        needed = quorum_size(self._status)
        return f"{needed} voters with disk space are needed, and {' and '.join(faults)}"


def _disk_of(node: NodeInfo) -> str:
    if not node.connected or has_full_disk(node):
        return "full"
    return "low" if node.disk_is_short else "ok"


def _voter_with(name: str, disk: str) -> Voter:
    return Voter(name, is_short=disk != "ok", is_full=disk == "full")


def _last_disks(status: ClusterInfo, nodes: dict[str, NodeInfo]) -> dict[str, str]:
    """Return the disk that the leader counts each unreachable voter with.

    Where the status does not say, that is the worst one that explains why appends are accepted,
    but no worse than the voter's own view shows in `nodes`.
    """
    followers = [node for node in voters_of(status) if node.id != status.leader]
    connected = [_voter_with(node.id, _disk_of(node)) for node in followers if node.connected]
    for guess in _DISKS:
        disks = {
            node.id: node.last_disk or max(guess, _disk_of(nodes[node.id]), key=_DISKS.index)
            for node in followers
            if not node.connected
        }
        absent = [_voter_with(name, disk) for name, disk in disks.items()]
        if refuses_appends(status) or majority_has_room(connected, absent, is_leader_short=False):
            break
    return disks
