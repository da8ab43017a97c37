"""The outlook for appends if some voters stop, for `cute cluster can-stop` and `may_fail`.

The outlook finds each voter that could lead afterwards, and follows the transfers that it would
make. Every leader at which they can end must accept and commit appends. The rules for both are the
leader's own (`leadership.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import combinations
from typing import Final, NamedTuple

from .leadership import Voter, is_electable, majority_has_room, may_succeed, successor_rank
from .resources import DISK_HUNG_MS, refuses_appends
from .status import ClusterInfo, NodeInfo, member_of, voters_of

ELECTABLE_MS: Final = 1_000
"""Round-trip time up to which voters elect a leader with the default timeouts."""
_DISKS: Final = ("full", "low", "ok")
"""The values of `NodeInfo.last_disk`, the worst first."""


def why_cannot_acknowledge(status: ClusterInfo, node: NodeInfo) -> str | None:
    """Return why appends cannot rely on a voter, as the words after its name; None if they can."""
    if not node.connected:
        return "cannot be reached"
    if cannot_write(node):
        return "has a disk that does not respond"
    if node.disk_is_full:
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


class _Facts(NamedTuple):
    """All that an outlook knows of a voter. It has no measurements, so it rarely changes."""

    is_running: bool
    is_working: bool
    """True if appends can rely on the voter."""
    is_hidden: bool
    """True for one of the `hidden_voters`."""
    is_reporting: bool
    """True if the status or the voter's own view describes its present state."""
    is_drained: bool
    disk: str
    counted_disk: str | None
    """The disk that the present leader counts the voter with; None if the voter is reachable."""
    last_disk: str | None
    """`counted_disk` if the status states it; None if it is a guess."""
    linked: frozenset[str]
    """The voters to which it has a link in both directions."""
    far: frozenset[str]
    """The voters to which its round trips are too long for an election."""


class Outlook:
    """The voters of a cluster, their disks and their links. It assumes the worst of a disk that the
    status does not show.

    Equal outlooks give equal results, so an outlook can be the key of a cache.
    """

    __slots__ = ("_leader", "_nodes")

    def __init__(
        self,
        status: ClusterInfo,
        views: Sequence[ClusterInfo] = (),
        *,
        connecting_ms: int = 0,
        lagging: Collection[str] = (),
    ) -> None:
        """Read the cluster from `status`, and its `hidden_voters` from their own `views`.

        A node whose uptime is below `connecting_ms` is assumed to get all its links. Appends
        cannot rely on the voters in `lagging`.
        """
        self._leader = status.leader
        self._nodes = _read_facts(status, views, connecting_ms, lagging)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Outlook):
            return NotImplemented
        return self._leader == other._leader and self._nodes == other._nodes

    def __hash__(self) -> int:
        return hash((self._leader, frozenset(self._nodes.items())))

    @property
    def working(self) -> set[str]:
        """The voters on which appends can rely."""
        return {name for name, node in self._nodes.items() if node.is_working}

    @property
    def quorum_size(self) -> int:
        return len(self._nodes) // 2 + 1

    def why_appends_stop(self, stopped: Collection[str]) -> str | None:
        """Return why appends may stop for good without the voters `stopped`; None if they go on."""
        running = {name for name, node in self._nodes.items() if node.is_running} - {*stopped}
        if self._leader is not None and self._leader in running:
            return self._why_leader_fails(self._leader, running)
        # A voter that gets no entries from the present leader cannot win an election.
        eligible = sorted(
            name for name in running & self.working if not self._nodes[name].is_hidden
        )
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
        if 1 + len(self.working.intersection(linked)) < self.quorum_size:
            return f"{name} would lead with too few working voters: {self._describe_links(running)}"
        return None

    def _successors(self, leader: Voter, followers: list[Voter]) -> list[Voter]:
        """Return the followers among which a leader that must hand over would choose."""
        fit = [each for each in followers if may_succeed(each, is_leader_short=leader.is_short)]
        best = max(map(successor_rank, fit), default=None)
        return [each for each in fit if successor_rank(each) == best]

    def _voter(self, name: str, running: set[str]) -> Voter:
        """Return a voter as a leader that hears it would know it."""
        node = self._nodes[name]
        return _voter_with(name, node.disk)._replace(
            is_drained=node.is_drained, is_electable=self._can_win(name, running)
        )

    def _recall(self, leader: str, name: str) -> Voter:
        """Return a voter as a leader that does not hear it would count it."""
        node = self._nodes[name]
        if leader == self._leader and node.counted_disk is not None:
            return _voter_with(name, node.counted_disk)
        was_heard = node.is_reporting and leader in node.linked
        return _voter_with(name, node.disk if was_heard else "ok")

    # ---- links

    def _can_win(self, name: str, running: set[str]) -> bool:
        node = self._nodes[name]
        return is_electable(name, (node.linked & running) - node.far, self._nodes)

    def _linked(self, name: str, running: set[str]) -> list[str]:
        return sorted(self._nodes[name].linked & running)

    # ---- reasons

    def _describe_links(self, running: set[str]) -> str:
        faults = []
        for first, second in combinations(sorted(running), 2):
            if second not in self._nodes[first].linked:
                faults.append(f"{first} cannot reach {second}")
            elif second in self._nodes[first].far:
                faults.append(f"the round trips between {first} and {second} are too long")
        return " and ".join(faults) or "too few voters would run"

    def _describe_shortage(self, present: list[Voter], absent: list[Voter]) -> str:
        faults = []
        for voter in sorted(each for each in (*present, *absent) if each.is_short):
            node = self._nodes[voter.id]
            if voter in absent and node.last_disk is not None:
                fault = f"cannot be reached, and its disk was {node.last_disk}"
            elif node.is_reporting:
                fault = "has a full disk" if voter.is_full else "is low on disk space"
            else:
                fault = "cannot be reached, so its disk may be full"
            faults.append(f"{voter.id} {fault}")
        needed = self.quorum_size
        return f"{needed} voters with disk space are needed, and {' and '.join(faults)}"


def _read_facts(
    status: ClusterInfo, views: Sequence[ClusterInfo], connecting_ms: int, lagging: Collection[str]
) -> dict[str, _Facts]:
    voters = voters_of(status)
    hidden = hidden_voters(status)
    own = {view.node: member_of(view, view.node) for view in views if view.node in hidden}
    nodes = {voter.id: own.get(voter.id) or voter for voter in voters}
    counted_disks = _last_disks(status, nodes)
    linked = _peers_where(nodes, partial(_are_linked, connecting_ms))
    far = _peers_where(nodes, _are_far)
    facts = {}
    for voter in voters:
        node = nodes[voter.id]
        facts[voter.id] = _Facts(
            is_running=voter.connected or voter.id in hidden,
            is_working=why_cannot_acknowledge(status, node) is None and voter.id not in lagging,
            is_hidden=voter.id in hidden,
            is_reporting=node.connected,
            is_drained=node.drained,
            disk=_disk_of(node),
            counted_disk=counted_disks.get(voter.id),
            last_disk=voter.last_disk,
            linked=frozenset(linked[voter.id]),
            far=frozenset(far[voter.id]),
        )
    return facts


def _peers_where(
    nodes: dict[str, NodeInfo], holds: Callable[[NodeInfo, NodeInfo], bool]
) -> dict[str, list[str]]:
    """Return, for each node, the others with which a symmetric relation holds."""
    peers: dict[str, list[str]] = {name: [] for name in nodes}
    for first, second in combinations(nodes.values(), 2):
        if holds(first, second):
            peers[first.id].append(second.id)
            peers[second.id].append(first.id)
    return peers


def _are_linked(connecting_ms: int, first: NodeInfo, second: NodeInfo) -> bool:
    if _hears(first, second) and _hears(second, first):
        return True
    return any(0 < (node.uptime_ms or 0) < connecting_ms for node in (first, second))


def _hears(node: NodeInfo, peer: NodeInfo) -> bool:
    return node.links_ms is None or peer.id in node.links_ms


def _are_far(first: NodeInfo, second: NodeInfo) -> bool:
    if first.links_are_full or second.links_are_full:
        return False
    return _is_far_from(first, second) or _is_far_from(second, first)


def _is_far_from(node: NodeInfo, peer: NodeInfo) -> bool:
    return _is_too_far(node, (node.links_ms or {}).get(peer.id) or 0)


def _disk_of(node: NodeInfo) -> str:
    if not node.connected or node.disk_is_full:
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
