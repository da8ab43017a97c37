"""Bootstrap and configuration changes: chapter 4 of Ongaro's thesis."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.raft.bootstrap import LEARNERS_S, Bootstrap
from cute_logger.replication.raft.leading import Replicator
from cute_logger.replication.raft.members import Config, Member, Members, with_member
from cute_logger.replication.raft.messages import (
    PROTOCOL,
    AppendReply,
    Hello,
    PreVoteRequest,
    Vote,
    VoteRequest,
)
from cute_logger.replication.raft.progress import Tracker
from cute_logger.replication.raft.roster import Roster
from cute_logger.replication.transport.admission import admission_refusal
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.testing.sim.engine.world.disk import SimDisk
from support.mutations.members import (
    any_disk_votes,
    changes_overlap,
    claims_are_ignored,
    majority_bootstraps,
)
from support.mutations.sites import fence_is_ignored, learners_are_not_awaited
from support.raft_rules import PEERS, TIMEOUT_S, RaftNode, broken_by


def can_bootstrap(node: RaftNode, *others: str) -> bool:
    """Return whether n0 can bootstrap a cluster of five nodes with these other nodes."""
    node.restart(Members("n0", "", Config.of(Member(name, name, 0) for name in ["n0", *PEERS])))
    node.pre_vote(*others)
    for peer in others:
        node.receive(peer, Vote(node.core.term()))
    return node.core.is_leader


@broken_by(majority_bootstraps)
def test_bootstrap_needs_the_votes_of_all_members(node: RaftNode) -> None:
    assert can_bootstrap(node, *PEERS)
    node.disk = SimDisk(Random(1))
    assert not can_bootstrap(node, *PEERS[1:])


def data_of_peers_is_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Bootstrap, "peers_with_data", lambda self: [])


@broken_by(data_of_peers_is_ignored)
def test_no_bootstrap_while_a_peer_has_data(node: RaftNode) -> None:
    """An operator declared n1 lost, but this node is connected to n1, which has data."""
    node.restart(Members("n0", "", Config.of(Member(name, name, 0) for name in ["n0", *PEERS])))
    hello = Hello(PROTOCOL, "n1", "c", None, "", ("n1", 0), 2, "n0")
    node.core.bootstrap.on_introduced(hello)
    node.receive("n2", VoteRequest(term=1, last_index=0, last_term=0, transfer=False, voter=None))
    node.flush()
    assert node.take(Vote) == []


def learners_count_as_voters(patch: pytest.MonkeyPatch) -> None:
    original = Replicator._update_match_index

    def count(self: Replicator, node: Any, progress: Any) -> None:
        original(self, node, progress)
        for voter in self._roster.voters if node in self._roster.learners else ():
            self._raft.match_index[voter] = max(self._raft.match_index[voter], progress.acked)

    patch.setattr(Replicator, "_update_match_index", count)


@broken_by(learners_count_as_voters)
def test_learner_does_not_count_toward_a_majority(node: RaftNode) -> None:
    node.lead()

    node.replicate_to("n1", "n2")
    node.core.on_introduced("n5", "its disk")
    node.core.change_members(with_member(node.core.members.newest, "n5", ("n5", 0), as_voter=False))
    newest = node.journal.last_index
    node.replicate_to("n1", "n5")
    assert node.core.commit_index() < newest
    node.replicate_to("n2")
    assert node.core.commit_index() >= newest


def any_disk_counts(patch: pytest.MonkeyPatch) -> None:
    def count_all(self: Roster) -> None:
        self.counted = set(self.voters)

    patch.setattr(Roster, "_update_counted", count_all)


@broken_by(any_disk_counts)
def test_voter_with_another_disk_does_not_count_toward_a_majority(node: RaftNode) -> None:
    term = node.lead()
    node.flush()
    node.core.on_introduced("n1", "another disk")
    for peer in ("n1", "n2"):
        node.receive(peer, AppendReply(term, 1, next_index=2, success=True))
    assert node.core.commit_index() == 0
    node.receive("n3", AppendReply(term, 1, next_index=2, success=True))
    assert node.core.commit_index() == 1


def only_the_newest_configuration_admits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Members, "may_be_member", lambda self, node: self.newest.get(node) is not None)


@broken_by(only_the_newest_configuration_admits)
def test_leader_is_admitted_while_its_removal_is_uncommitted(node: RaftNode) -> None:
    """That leader would truncate the uncommitted configuration, but cannot if it is rejected."""
    members = node.core.members
    members.add(7, members.newest.without("n1"))
    members.record_peer_config("n2", 2, ("n0", "n1", "n2"))
    hello = Hello(PROTOCOL, "n1", None, None, "", ("n1", 0), 0, "n0")
    assert admission_refusal(hello, members) is None


@broken_by(only_the_newest_configuration_admits)
def test_candidate_is_admitted_while_its_removal_is_uncommitted(node: RaftNode) -> None:
    """The candidate may need this vote, and no other node may be left to confirm its membership."""
    members = node.core.members
    members.add(7, members.newest.without("n1"))
    members.is_leaderless = True
    hello = Hello(PROTOCOL, "n1", None, None, "", ("n1", 0), 0, "n0")
    assert admission_refusal(hello, members) is None
    members.mark_applied(7)
    assert admission_refusal(hello, members) is not None


def learners_are_always_caught_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Tracker, "is_caught_up", lambda self, peer: True)


@broken_by(learners_are_always_caught_up)
def test_learner_is_promoted_once_it_has_caught_up(node: RaftNode) -> None:
    term = node.lead()

    def commit() -> None:
        for _ in range(3):
            node.replicate_to("n1", "n2")

    commit()
    newest = node.core.members.newest
    node.core.on_introduced("n5", "its disk")
    node.core.change_members(with_member(newest, "n5", ("n5", 0), as_voter=True))
    commit()
    assert "n5" not in node.core.members.newest.voters()
    node.receive("n5", AppendReply(term, 1, node.journal.last_index + 1, success=True))
    commit()
    assert node.core.members.newest.voters()["n5"] == "its disk"


@broken_by(changes_overlap)
def test_members_change_only_after_the_previous_change_is_committed(node: RaftNode) -> None:
    node.lead()
    node.replicate_to(*PEERS)
    node.core.change_members(node.core.members.newest.without("n4"))
    second = node.core.members.newest.without("n3")
    with pytest.raises(MembershipConflict, match="not committed yet"):
        node.core.change_members(second)
    node.replicate_to("n1", "n2", "n3")
    node.core.change_members(second)
    assert node.core.members.newest == second


@broken_by(any_disk_votes)
def test_node_does_not_vote_in_the_name_of_its_former_disk(node: RaftNode) -> None:
    def votes_as(disk_id: str) -> bool:
        request = VoteRequest(term=1, last_index=0, last_term=0, transfer=False, voter=disk_id)
        node.receive("n1", request)
        node.flush()
        return bool(node.take(Vote))

    node.wait(TIMEOUT_S)
    assert not votes_as("former disk")
    assert votes_as(node.core.members.disk_id)


@broken_by(claims_are_ignored)
def test_empty_node_does_not_bootstrap_once_a_cluster_has_dialled_it(node: RaftNode) -> None:
    node.restart(Members("n0", "", Config.of([Member("n0", "n0", 0)])), links=())
    assert node.core.bootstrap.may_campaign()
    hello = Hello(PROTOCOL, "n1", "c", None, "", ("n1", 0), 2, "n0")
    assert admission_refusal(hello, node.core.members) is not None
    node.wait(TIMEOUT_S)
    node.flush()
    assert node.core.term() == 0


@broken_by(learners_are_not_awaited)
def test_starting_node_waits_briefly_for_learners_before_it_campaigns(node: RaftNode) -> None:
    """The learner may have become the cluster that replaces this one."""
    members = node.core.members
    members.add(1, members.newest.put(Member("n5", "n5", 0, is_voter=False, disk_id="its disk")))
    node.restart(members)
    node.wait(0.9 * LEARNERS_S)
    assert not node.take(PreVoteRequest)
    node.wait(TIMEOUT_S)
    assert node.take(PreVoteRequest), "a silent learner prevents elections"

    node.restart(members)
    hello = Hello(PROTOCOL, "n5", None, None, "its disk", ("n5", 0), 1, "n0")
    node.core.bootstrap.on_introduced(hello)
    node.wait(0.9 * LEARNERS_S)
    assert node.take(PreVoteRequest), "a connected learner delays the election"


@broken_by(fence_is_ignored)
def test_fenced_leader_steps_down(node: RaftNode) -> None:
    node.lead()
    node.core.members.fenced_by = Succession("old", "new", "n4", "", 10, 1)
    node.core.tick()
    assert not node.core.is_leader
