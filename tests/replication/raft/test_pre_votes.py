"""The pre-vote, and who may disturb a leader: sections 4.2.3 and 9.6 of Ongaro's thesis."""

from __future__ import annotations

import pytest

from cute_logger.replication.config import Timing
from cute_logger.replication.raft.elections import DRAINED_WAIT, LEARNER_WAIT
from cute_logger.replication.raft.members import with_drained
from cute_logger.replication.raft.messages import (
    Alive,
    PreVoteReply,
    PreVoteRequest,
    Vote,
    VoteRequest,
)
from support.raft_rules import PEERS, SOON_S, TIMEOUT_S, RaftNode
from support.raft_steps import config_of, keep_leading, lead_until_idle, restart_with

LONGEST_S = Timing().election_timeout_s_max


def grants_pre_vote(node: RaftNode, term: int = 9, last_index: int = 9, voter: str = "") -> bool:
    """Return whether n3 gets a pre-vote, if its log has only entries of the node's last term."""
    node.core.receive("n3", PreVoteRequest(term, 1, last_index, node.journal.last_term, voter))
    ((_, reply),) = node.take(PreVoteReply)
    return reply.granted


def grants_vote(node: RaftNode, *, transfer: bool = False) -> bool:
    node.core.receive("n3", VoteRequest(9, 9, 9, transfer, voter=""))
    node.flush()
    return bool(node.take(Vote))


def begin_pre_vote(node: RaftNode) -> PreVoteReply:
    """Let the election timer expire; return the reply that grants the pre-vote."""
    node.wait(TIMEOUT_S)
    _, request = node.take(PreVoteRequest)[0]
    return PreVoteReply(request.term, request.round, granted=True)


def test_pre_vote_is_granted_only_to_a_node_that_could_get_the_vote(node: RaftNode) -> None:
    node.follow(term=2, log=[2, 2])
    node.now += TIMEOUT_S
    assert grants_pre_vote(node, term=2, last_index=2)
    assert not grants_pre_vote(node, term=1)
    assert not grants_pre_vote(node, last_index=1)
    assert not grants_pre_vote(node, voter="former disk")
    assert node.core.term() == 2
    assert node.journal.wal.vote is None


def test_follower_of_a_live_leader_votes_only_in_a_transfer(node: RaftNode) -> None:
    node.follow(term=1)
    node.core.on_disconnected("n2")
    assert node.core.leader_id() == "n1"
    assert not grants_pre_vote(node)
    assert not grants_vote(node)
    assert node.core.term() == 1
    assert grants_vote(node, transfer=True)


def test_follower_votes_at_once_after_its_leader_disconnects(node: RaftNode) -> None:
    node.follow(term=1)
    node.core.on_disconnected("n1")
    assert grants_pre_vote(node)
    assert grants_vote(node)


def test_leader_votes_for_another_node_only_without_a_majority(node: RaftNode) -> None:
    lead_until_idle(node)
    keep_leading(node, 0.6 * LONGEST_S, alive=["n1", "n2"])
    assert not grants_vote(node)
    keep_leading(node, 0.6 * LONGEST_S, alive=["n1"])
    assert node.core.is_leader
    assert grants_vote(node)


def test_node_whose_vote_waits_for_the_disk_starts_no_other_election(node: RaftNode) -> None:
    node.receive("n1", VoteRequest(1, 0, 0, transfer=False, voter=""))
    assert not grants_pre_vote(node)
    node.wait(TIMEOUT_S)
    assert node.take(PreVoteRequest) == []
    node.flush()
    assert node.take(PreVoteRequest) == [], "the vote had no time to arrive"
    assert grants_pre_vote(node)
    assert node.campaign().term == 2


def test_pre_vote_counts_only_the_grants_of_its_own_round(node: RaftNode) -> None:
    earlier = begin_pre_vote(node)
    grant = begin_pre_vote(node)
    node.receive("n1", grant)
    node.receive("n1", grant)
    node.receive("n2", earlier)
    node.receive("n3", PreVoteReply(grant.term, grant.round, granted=False))
    node.receive("stranger", grant)
    assert node.core.term() == 0
    node.receive("n4", grant)
    assert node.core.term() == 1


@pytest.mark.parametrize("interruption", ["leader", "newer term"])
def test_interrupted_pre_vote_starts_no_election(node: RaftNode, interruption: str) -> None:
    node.follow(term=1)
    grant = begin_pre_vote(node)
    assert node.core.leader_id() is None
    if interruption == "leader":
        node.follow(term=1)
    else:
        assert grants_vote(node)
    for peer in PEERS:
        node.receive(peer, grant)
    node.wait(TIMEOUT_S)
    assert node.core.state_name() == "follower"


def test_pre_vote_is_repeated_soon_when_a_majority_connects(node: RaftNode) -> None:
    node.restart(links=["n1"])
    begin_pre_vote(node)
    node.core.on_introduced("n2", "")
    node.core.on_connected("n2")
    node.wait(SOON_S)
    assert node.take(PreVoteRequest)


def test_new_connection_does_not_end_a_candidates_election(node: RaftNode) -> None:
    node.campaign()
    node.core.on_connected("n1")
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) == []


def test_learner_never_campaigns_and_forgets_a_silent_leader(node: RaftNode) -> None:
    restart_with(node, config_of(PEERS, learners=["n0"]))
    node.follow(term=1)
    node.wait(2 * LONGEST_S)
    assert node.core.leader_id() == "n1"
    node.wait(LEARNER_WAIT * LONGEST_S)
    assert node.core.leader_id() is None
    assert node.take(PreVoteRequest) == []


@pytest.mark.parametrize("reason", ["drained", "resigned"])
def test_unwilling_node_campaigns_only_after_the_others_have_failed(
    node: RaftNode, reason: str
) -> None:
    if reason == "drained":
        restart_with(node, with_drained(config_of(), "n0", is_drained=True))
    else:
        node.lead()
        node.core.resign()
    node.wait(2 * LONGEST_S)
    assert node.core.state_name() == "follower"
    assert node.take(PreVoteRequest) == []
    node.wait(DRAINED_WAIT * LONGEST_S)
    assert node.take(PreVoteRequest)


def test_resigning_leader_drops_the_messages_that_would_delay_an_election(node: RaftNode) -> None:
    node.gate.reconnect = node.sent.clear
    node.lead()
    assert node.sent
    node.core.resign()
    assert node.sent == []
    assert node.core.leader_id() is None


def test_deposed_leader_waits_for_its_successor(node: RaftNode) -> None:
    term = lead_until_idle(node)
    keep_leading(node, TIMEOUT_S)
    node.receive("n1", PreVoteReply(term + 1, 1, granted=False))
    node.flush()
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) == []


def test_long_message_of_the_leader_counts_as_heartbeats_in_both_directions(node: RaftNode) -> None:
    node.follow(term=1)
    node.core.on_introduced("n1", "")
    node.follow(term=1)
    node.core.on_introduced("n2", "")
    node.sent.clear()
    for _ in range(5):
        node.wait(SOON_S)
        node.core.on_still_receiving("n1")
        node.core.on_still_receiving("n1")
    assert node.sent == [("n1", Alive(1))] * 5
    assert not grants_pre_vote(node)


@pytest.mark.parametrize("sender", ["n1", "n2"], ids=["reconnected leader", "another node"])
def test_other_long_messages_do_not_delay_an_election(node: RaftNode, sender: str) -> None:
    """A leader that has reconnected may have resigned."""
    node.follow(term=1, leader="n1")
    node.core.on_introduced(sender, "")
    for _ in range(5):
        node.wait(SOON_S)
        node.core.on_still_receiving(sender)
    assert node.take(PreVoteRequest)


def test_only_keepalives_of_its_own_term_keep_a_leader(node: RaftNode) -> None:
    term = lead_until_idle(node)
    node.now += TIMEOUT_S
    for peer in PEERS:
        node.core.receive(peer, Alive(term - 1))
    node.core.tick()
    assert not node.core.is_leader
    node.receive("n1", Alive(term))
    assert not node.core.is_leader


def test_changed_timing_applies_to_the_running_leader(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.timing.check_quorum_s = 2 * TIMEOUT_S
    node.core.update_timing()
    node.wait(TIMEOUT_S)
    assert node.core.is_leader
