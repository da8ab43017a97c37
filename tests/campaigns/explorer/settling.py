"""The end of all faults: then there must be a leader, and every member must follow it and serve."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .checks.exemptions import Exemption
from .checks.records import Violation
from .disk import Log, Membership
from .environment import TIMING, random_timeouts

if TYPE_CHECKING:
    from .cluster import Cluster, Node

ROUND_S = TIMING.append_period_s * 1.001
PATIENCE_ROUNDS = 250
"""The heartbeat periods that a cluster gets. Admitting an unknown leader alone takes 50."""
STEADY_ROUNDS = int(TIMING.election_timeout_s_max / ROUND_S) + 2
"""The rounds for which all must follow: longer than any election timeout."""
REPORT_ROUNDS = 10
ELECTION_STEPS = 4
"""The steps of a round without a leader. Timeouts differ by less than a round, and must not tie."""


@random_timeouts()
def settle(cluster: Cluster, absent: str) -> None:
    _end_faults(cluster, absent)
    steady_rounds = 0
    for number in range(1, PATIENCE_ROUNDS + 1):
        _run_round(cluster, absent, has_reports=number % REPORT_ROUNDS == 0 and not steady_rounds)
        fault = _find_fault(cluster)
        steady_rounds = 0 if fault else steady_rounds + 1
        if steady_rounds == STEADY_ROUNDS:
            _check_service(cluster, absent)
            return
        if fault and number % REPORT_ROUNDS == 0 and (exemption := _find_exemption(cluster)):
            cluster.counts[exemption] += 1
            return
    if stranded := _find_stranded(cluster):
        cluster.counts[Exemption.ONLY_FORMER_MEMBERS] += 1
        settle(cluster, absent + stranded)
        return
    raise fault or Violation("no steady leader", "leaders or members keep changing")


def _end_faults(cluster: Cluster, absent: str) -> None:
    for node in cluster.nodes.values():
        is_replaced = node.disk not in cluster.histories[-1].disks
        if is_replaced or node.id in absent:
            cluster.do(node, "crash")
        if is_replaced:
            cluster.do(node, "replace_disk")
        cluster.do(node, "relieve_disk")


def _run_round(cluster: Cluster, absent: str, *, has_reports: bool = False) -> None:
    """Let one heartbeat period pass, in which all messages arrive and all fsyncs end."""
    steps = 1 if cluster.leaders() else ELECTION_STEPS
    for step in range(steps):
        _run_step(cluster, absent, ROUND_S / steps, has_reports=has_reports and step == 0)


def _run_step(cluster: Cluster, absent: str, step_s: float, *, has_reports: bool) -> None:
    for node in cluster.nodes.values():
        node.now += step_s
    for node in cluster.nodes.values():
        if node.id not in absent:
            cluster.do(node, "start")
        if has_reports:
            cluster.do(node, "report")
        cluster.do(node, "tick")
        cluster.do(node, "quiesce")


def _leader(cluster: Cluster) -> Node | None:
    return max(cluster.leaders(), key=lambda node: node.process.wal.term, default=None)


def _running_members(cluster: Cluster, leader: Node) -> list[Node]:
    config = leader.process.members.newest
    return [node for node in cluster.running() if config.get(node.id) is not None]


def _find_fault(cluster: Cluster) -> Violation | None:
    """Return what is still wrong, if anything."""
    leader = _leader(cluster)
    if leader is None:
        return Violation("no leader", "the faults have ended, and a majority runs")
    if not leader.process.core.may_change_members():
        return Violation("no commit", f"the leader {leader.id} does not finish what it began")
    for node in _running_members(cluster, leader):
        core = node.process.core
        if core.leader_id() != leader.id or not core.synced:
            return Violation("member does not follow", f"{node.id} does not follow {leader.id}")
        member = leader.process.members.newest.get(node.id)
        if member.becomes_voter or member.disk_id != node.disk.id:
            return Violation("member is not promoted", f"{leader.id} lists {member}")
    return None


def _find_exemption(cluster: Cluster) -> Exemption | None:
    if not _has_majority(cluster):
        return Exemption.MAJORITY_IS_GONE
    listing = [node.disk for node in cluster.running() if node.disk.membership is not None]
    needs_bootstrap = _deciding_membership(cluster) is None
    if needs_bootstrap and cluster.histories[-1].mistaken_disks.intersection(listing):
        return Exemption.MISTAKEN_DISK
    return None


def _find_stranded(cluster: Cluster) -> str:
    """Return the ids of the members that have applied the removal of all other running members."""
    current = _deciding_membership(cluster)
    members = [node for node in cluster.running() if current and current.config.get(node.id)]
    stranded = ""
    for node in members:
        own = node.process.wal.membership
        others = {member.id for member in members} - {node.id}
        is_applied = own is not None and own.index <= node.process.applied_index
        if is_applied and others and others <= set(own.config.former):
            stranded += node.id
    return stranded


def _has_majority(cluster: Cluster) -> bool:
    """Return whether the running nodes have the disks that an election needs.

    A bootstrap needs all founders.
    """
    running = cluster.running()
    membership = _deciding_membership(cluster)
    if membership is not None:
        return membership.is_majority({node.disk.id for node in running})
    willing = {node.id for node in running if not node.disk.joins}
    return willing >= set(cluster.shape.founder_ids) - cluster.lost_founders


def _deciding_membership(cluster: Cluster) -> Membership | None:
    """Return the member list of the best candidate, or else the newest committed one.

    The best candidate has the most up-to-date log of those that may campaign, and all committed
    entries. No other node's list excuses anything: a node that is outdated, or that does not
    campaign, must not keep a majority from electing a leader.
    """
    committed = Log()
    committed.replace_entries(cluster.histories[-1].committed)
    candidates = [
        node.process.wal
        for node in cluster.running()
        if _is_voter(node) and node.process.wal.shares(committed.entries, committed.last_index)
    ]
    return max(candidates, key=lambda log: log.end, default=committed).membership


def _is_voter(node: Node) -> bool:
    """Return whether the node's own newest list has its disk as a voter."""
    membership = node.process.wal.membership
    return membership is not None and node.disk.id in membership.voters.values()


def _check_service(cluster: Cluster, absent: str) -> None:
    """Check that every member applies a new entry, and gets an index for a new read.

    Catching up is paced, so the limit counts only rounds in which no member gets closer.
    """
    leader = _leader(cluster)
    members = _running_members(cluster, leader)
    cluster.do(leader, "propose")
    index = leader.process.wal.last_index
    reads = {node.id: node.process.observer.reads.served for node in members}
    for node in members:
        cluster.do(node, "read")

    def count_missing_entries() -> int:
        return sum(max(0, index - node.process.applied_index) for node in members)

    idle_rounds = 0
    while idle_rounds < STEADY_ROUNDS:
        missing = count_missing_entries()
        _run_round(cluster, absent)
        idle_rounds += count_missing_entries() == missing
        waiting = [
            node.id
            for node in members
            if node.process.applied_index < index
            or node.process.observer.reads.served == reads[node.id]
        ]
        if not waiting:
            return
    if _has_majority(cluster):
        raise Violation("member does not serve", f"{waiting} lack entry {index} or a read index")
