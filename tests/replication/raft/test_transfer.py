"""Leadership transfer: section 3.10 of Ongaro's thesis."""

from __future__ import annotations

import pytest

from cute_logger.replication.raft import progress
from cute_logger.replication.raft.members import with_drained
from cute_logger.replication.raft.messages import (
    AppendEntries,
    Message,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from support.raft_rules import PEERS, SOON_S, TIMEOUT_S, RaftNode
from support.raft_steps import (
    NAMES,
    acknowledge,
    config_entry,
    config_of,
    keep_leading,
    lead_until_idle,
    propose,
    restart_with,
)


def test_target_is_asked_to_campaign_once_it_has_the_whole_log(node: RaftNode) -> None:
    term = lead_until_idle(node)
    propose(node)
    assert node.core.transfer_leadership("n1")
    assert not node.core.may_change_members()
    acknowledge(node, "n2", "n3")
    assert node.take(TimeoutNow) == []
    acknowledge(node, "n1")
    node.core.tick()
    assert node.take(TimeoutNow) == [("n1", TimeoutNow(term))]

    assert node.core.transfer_leadership("n2")
    node.core.tick()
    assert node.take(TimeoutNow) == [("n2", TimeoutNow(term))]


def test_leader_accepts_proposals_again_after_a_failed_transfer(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.transfer_leadership("n4")
    keep_leading(node, SOON_S)
    assert node.core.is_transferring
    keep_leading(node, TIMEOUT_S)
    assert not node.core.is_transferring
    (index,) = propose(node)
    acknowledge(node, "n1", "n2")
    assert node.core.commit_index() == index


def test_transfer_does_not_wait_for_proposals_that_lack_a_majority(node: RaftNode) -> None:
    lead_until_idle(node)
    propose(node)
    node.core.transfer_leadership("n1")
    acknowledge(node, "n1")
    assert node.take(TimeoutNow)


def test_only_a_connected_voter_with_its_own_disk_is_a_target(node: RaftNode) -> None:
    restart_with(node, config_of(NAMES, learners=["n5"]))
    assert not node.core.transfer_leadership("n1"), "this node is not the leader yet"
    lead_until_idle(node)
    node.core.on_disconnected("n4")
    node.core.on_introduced("n3", "another disk")
    for peer in ("n3", "n4", "n5"):
        assert not node.core.transfer_leadership(peer)


def test_successor_is_a_follower_that_keeps_up_and_is_fit_to_lead(node: RaftNode) -> None:
    restart_with(node, with_drained(config_of(), "n4", is_drained=True))
    node.lead()
    propose(node, size=2 * progress.CAUGHT_UP_BYTES)
    assert node.core.successor() is None, "no follower has acknowledged anything"
    acknowledge(node, "n1", "n2", "n4")
    assert node.core.successor() == "n2"
    assert node.core.successor(among=["n3", "n4"]) is None

    node.core.set_unfit_peers(slow={"n2"}, unelectable=set())
    assert node.core.successor() == "n1"
    node.core.set_unfit_peers(slow={"n2"}, unelectable={"n1"})
    assert node.core.successor() == "n2"

    propose(node, size=2 * progress.CAUGHT_UP_BYTES)
    assert node.core.successor() == "n2", "it has all committed entries"


def test_target_campaigns_at_once_even_if_it_is_drained(node: RaftNode) -> None:
    restart_with(node, with_drained(config_of(), "n0", is_drained=True))
    node.follow(term=1)
    node.core.receive("n1", TimeoutNow(1))
    node.follow(term=1)  # a heartbeat that was already in flight
    requests = dict(node.take(VoteRequest))
    assert requests == dict.fromkeys(PEERS, VoteRequest(2, 0, 0, transfer=True, voter=""))


def test_only_the_current_leader_can_start_a_transfer(node: RaftNode) -> None:
    node.follow(term=2, leader="n1")
    node.receive("n1", TimeoutNow(1))
    node.receive("n2", TimeoutNow(2))
    node.wait(TIMEOUT_S)
    assert node.core.term() == 2, "campaigned without a pre-vote"


def test_new_leader_ends_a_pending_transfer(node: RaftNode) -> None:
    node.follow(term=1, leader="n1")
    node.core.receive("n1", TimeoutNow(1))
    node.follow(term=2, leader="n2")
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) == []
    assert node.core.leader_id() == "n2"


def test_target_does_not_count_the_votes_of_an_election_that_it_lost(node: RaftNode) -> None:
    term = node.campaign().term
    node.receive("n1", Vote(term))
    node.follow(term, leader="n3")
    node.receive("n3", TimeoutNow(term))
    node.receive("n2", Vote(term + 1))
    assert node.core.state_name() == "candidate"


@pytest.mark.parametrize(
    "message",
    [VoteRequest(2, 0, 0, transfer=True, voter=""), PreVoteReply(2, 1, granted=False)],
    ids=["vote request", "pre-vote reply"],
)
def test_pending_transfer_ends_with_its_term(node: RaftNode, message: Message) -> None:
    """A paused target reads the `TimeoutNow` and a message of the next term before its tick."""
    node.follow(term=1, leader="n1")
    node.core.receive("n1", TimeoutNow(1))
    node.receive("n2", message)
    assert_keeps_following(node, term=2, leader="n2")


def test_pending_transfer_ends_when_its_target_is_demoted(node: RaftNode) -> None:
    node.follow(term=1, leader="n1")
    node.core.receive("n1", TimeoutNow(1))
    demotion = config_entry(config_of(PEERS, learners=["n0"]), index=1, term=1)
    node.receive("n1", AppendEntries(1, 2, 1, 0, 0, [demotion]))
    assert_keeps_following(node, term=1, leader="n1")

    promotion = config_entry(config_of(), index=2, term=1)
    node.receive("n1", AppendEntries(1, 3, 1, 1, 1, [promotion]))
    assert node.core.term() == 1, "campaigned for a transfer that ended long ago"


def assert_keeps_following(node: RaftNode, term: int, leader: str) -> None:
    for _ in range(int(TIMEOUT_S / SOON_S)):
        node.follow(term, leader=leader)
        node.wait(SOON_S)
        assert node.core.leader_id() == leader


def test_successors_are_not_judged_by_an_earlier_term(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.set_unfit_peers(slow={"n4"}, unelectable={"n1"})
    node.core.resign()
    lead_until_idle(node)
    assert node.core.may_lead("n1")
    assert node.core.successor() == "n4"
