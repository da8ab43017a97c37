"""Leader election: sections 5.1, 5.2 and 5.4.1 of the Raft paper, pre-vote and check-quorum."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from cute_logger.replication.config import Timing
from cute_logger.replication.raft import gate as gate_module
from cute_logger.replication.raft.elections import Elections, ElectionTimeout
from cute_logger.replication.raft.leading import Replicator
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import (
    Alive,
    AppendEntries,
    AppendReply,
    Message,
    PreVoteReply,
    PreVoteRequest,
    Vote,
    VoteRequest,
)
from cute_logger.replication.raft.upstream import Peer
from cute_logger.storage.wal.wal import Wal
from support.raft_rules import PEERS, SOON_S, TIMEOUT_S, RaftNode, broken_by


def test_candidate_increments_its_term_votes_for_itself_and_requests_votes(node: RaftNode) -> None:
    node.follow(term=3, log=[1, 3])
    node.pre_vote("n1", "n2")
    node.flush()
    request = VoteRequest(term=4, last_index=2, last_term=3, transfer=False, voter="")
    assert dict(node.take(VoteRequest)) == dict.fromkeys(PEERS, request)
    assert node.journal.wal.vote == "n0"


def test_election_timeout_starts_an_election_only_after_a_pre_vote(node: RaftNode) -> None:
    node.pre_vote("n1")
    assert node.core.term() == 0
    node.pre_vote("n1", "n2")
    assert node.core.state_name() == "candidate"


def test_heartbeats_restart_the_election_timer(node: RaftNode) -> None:
    while node.now < TIMEOUT_S:
        node.follow(term=1)
        node.wait(SOON_S)
        assert node.take(PreVoteRequest) == [], "campaigned against a live leader"


def test_granting_a_vote_restarts_the_election_timer(node: RaftNode) -> None:
    """The node has no leader, so without the vote it would campaign within `SOON_S`."""
    node.receive("n1", VoteRequest(term=1, last_index=0, last_term=0, transfer=False, voter=""))
    node.flush()
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) == [], "campaigned right after voting"


def test_starting_an_election_restarts_the_election_timer(node: RaftNode) -> None:
    node.pre_vote("n1", "n2")
    node.flush()
    node.wait(SOON_S)
    assert node.core.state_name() == "candidate"
    assert node.take(PreVoteRequest) == [], "campaigned again before the election timed out"


def test_each_election_counts_its_own_votes(node: RaftNode) -> None:
    node.receive("n1", Vote(node.campaign().term))
    term = node.campaign().term
    node.receive("n2", Vote(term))
    assert node.core.state_name() == "candidate", "counted a vote of the previous election"
    node.receive("n1", Vote(term))
    assert node.core.state_name() == "leader"


def test_candidate_with_a_majority_becomes_leader(node: RaftNode) -> None:
    term = node.campaign().term
    node.receive("n1", Vote(term))
    assert node.core.state_name() == "candidate"
    node.receive("n2", Vote(term))
    assert node.core.state_name() == "leader"


def test_candidate_follows_the_leader_of_its_term(node: RaftNode) -> None:
    node.follow(node.campaign().term, leader="n3")
    assert node.core.state_name() == "follower"
    assert node.core.leader_id() == "n3"


def test_candidate_starts_a_new_election_after_a_timeout(node: RaftNode) -> None:
    assert node.campaign().term == 1
    assert node.campaign().term == 2


@pytest.mark.parametrize("take_role", [RaftNode.campaign, RaftNode.lead])
@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(term=9, sequence=1, commit_index=0, prev_index=0, prev_term=0, entries=[]),
        AppendReply(term=9, sequence=1, next_index=1, success=False),
        PreVoteReply(term=9, round=1, granted=False),
        # A leader with a majority ignores a vote request, unless it is for a transfer.
        VoteRequest(term=9, last_index=0, last_term=0, transfer=True, voter=""),
    ],
    ids=lambda message: type(message).__name__,
)
def test_newer_term_makes_a_follower(
    node: RaftNode, take_role: Callable[[RaftNode], object], message: Message
) -> None:
    take_role(node)
    node.receive("n1", message)
    assert node.core.state_name() == "follower"
    assert node.core.term() == 9, "did not adopt the newer term"
    assert node.journal.wal.vote != "n0", "kept its vote of the previous term"


def test_leader_without_a_majority_steps_down(node: RaftNode) -> None:
    term = node.lead()
    node.now += 2 * node.core.timing.check_quorum_s
    node.receive("n1", Alive(term))
    assert node.core.state_name() == "follower"


def test_vote_is_denied_to_a_stale_term(node: RaftNode) -> None:
    node.follow(term=5)
    node.now += TIMEOUT_S
    for peer, term in ("n2", 4), ("n3", 5):
        node.receive(peer, VoteRequest(term, last_index=0, last_term=0, transfer=False, voter=""))
    node.flush()
    assert node.take(Vote) == [("n3", Vote(5))]


def test_one_vote_is_granted_in_each_term(node: RaftNode) -> None:
    for peer, term in ("n1", 1), ("n2", 1), ("n2", 2):
        node.receive(peer, VoteRequest(term, last_index=0, last_term=0, transfer=False, voter=""))
        node.flush()
    assert node.take(Vote) == [("n1", Vote(1)), ("n2", Vote(2))]


@pytest.mark.parametrize(
    ("last_term", "last_index", "votes"),
    [
        pytest.param(1, 3, [], id="older_and_longer"),
        pytest.param(2, 1, [], id="shorter"),
        pytest.param(2, 2, [("n2", Vote(7))], id="equal"),
        pytest.param(2, 3, [("n2", Vote(7))], id="longer"),
        pytest.param(3, 1, [("n2", Vote(7))], id="newer_and_shorter"),
    ],
)
def test_voter_compares_logs_by_last_term_and_then_by_length(
    node: RaftNode, last_term: int, last_index: int, votes: list[tuple[str, Vote]]
) -> None:
    node.follow(term=2, log=[2, 2])
    node.now += TIMEOUT_S  # a node with a live leader ignores vote requests
    node.receive("n2", VoteRequest(7, last_index, last_term, transfer=False, voter=""))
    node.flush()
    assert node.take(Vote) == votes


def test_current_term_and_log_survive_a_power_loss(node: RaftNode) -> None:
    node.follow(term=5, log=[1, 3])
    node.lose_power()
    assert node.core.term() == 5, "the term was lost"
    assert (node.journal.last_index, node.journal.last_term) == (2, 3)


def vote_is_not_stored(patch: pytest.MonkeyPatch) -> None:
    original = Wal.set_hard_state
    patch.setattr(Wal, "set_hard_state", lambda self, term, vote: original(self, term, None))


@broken_by(vote_is_not_stored)
def test_voted_for_survives_a_power_loss(node: RaftNode) -> None:
    node.receive("n1", VoteRequest(term=5, last_index=0, last_term=0, transfer=False, voter=""))
    node.flush()
    assert node.take(Vote) == [("n1", Vote(5))]
    node.lose_power()
    node.receive("n2", VoteRequest(term=5, last_index=0, last_term=0, transfer=False, voter=""))
    node.flush()
    assert node.take(Vote) == [], "voted twice in one term"


def vote_skips_the_gate(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(gate_module, "PROMISES", (AppendReply, VoteRequest))


@broken_by(vote_skips_the_gate)
def test_vote_is_durable_before_it_is_sent(node: RaftNode) -> None:
    node.receive("n1", VoteRequest(term=5, last_index=0, last_term=0, transfer=False, voter=""))
    assert node.take(Vote) == [], "sent a vote before its fsync"


def vote_request_skips_the_gate(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(gate_module, "PROMISES", (AppendReply, Vote))


@broken_by(vote_request_skips_the_gate)
def test_own_vote_is_durable_before_votes_are_requested(node: RaftNode) -> None:
    """The request implies the candidate's own vote, which a power loss could otherwise undo."""
    node.pre_vote("n1", "n2")
    assert node.core.state_name() == "candidate"
    assert node.take(VoteRequest) == []


def timer_is_not_shortened(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Elections, "campaign_soon_if_leaderless", lambda self: None)


@broken_by(timer_is_not_shortened)
def test_connected_majority_without_a_leader_campaigns_early(node: RaftNode) -> None:
    node.restart(links=PEERS[:2])
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) != []


def lowest_id_campaigns_first(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ElectionTimeout, "_rank", lambda self, leader: 0)


@broken_by(lowest_id_campaigns_first)
def test_node_after_the_last_leader_campaigns_first(node: RaftNode) -> None:
    """The order of ids wraps around: n0 is first after leader n4, and last after leader n1."""
    campaigned = []
    for term, leader in ((5, PEERS[-1]), (6, PEERS[0])):
        node.follow(term, leader=leader)
        node.core.on_disconnected(leader)
        node.wait(SOON_S / 3)
        campaigned.append(bool(node.take(PreVoteRequest)))
    assert campaigned == [True, False]


def any_connection_shortens_the_timer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Elections, "campaign_soon_if_leaderless", Elections._campaign_soon)


@broken_by(any_connection_shortens_the_timer)
def test_connected_minority_waits_for_the_election_timeout(node: RaftNode) -> None:
    node.restart(links=PEERS[:1])
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) == []


@broken_by(any_connection_shortens_the_timer)
def test_follower_with_a_leader_does_not_campaign_early(node: RaftNode) -> None:
    node.follow(5, leader="n1")
    node.core.on_introduced("n2", "")
    node.core.on_connected("n2")
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) == []


@broken_by(any_connection_shortens_the_timer)
def test_no_early_campaign_while_an_initial_member_is_missing(node: RaftNode) -> None:
    initial_members = Config.of(Member(name, name, 0) for name in ["n0", *PEERS])
    node.restart(Members("n0", "", initial_members), links=PEERS[1:])
    node.wait(SOON_S)
    assert node.take(PreVoteRequest) == []
    node.wait(TIMEOUT_S)
    assert node.take(PreVoteRequest)


def duplicate_votes_count(patch: pytest.MonkeyPatch) -> None:
    def on_vote(self: Elections, node: Any, vote: Vote) -> None:
        self._raft.count_vote(node, vote)

    patch.setattr(Elections, "on_vote", on_vote)


@broken_by(duplicate_votes_count)
def test_duplicate_vote_counts_once(node: RaftNode) -> None:
    term = node.campaign().term
    node.receive("n1", Vote(term))
    node.receive("n1", Vote(term))
    assert node.core.state_name() == "candidate"


def vote_term_is_ignored(patch: pytest.MonkeyPatch) -> None:
    original = Elections.on_vote

    def on_vote(self: Elections, node: Any, vote: Vote) -> None:
        original(self, node, Vote(self._raft.term))

    patch.setattr(Elections, "on_vote", on_vote)


@broken_by(vote_term_is_ignored)
def test_vote_from_another_term_is_ignored(node: RaftNode) -> None:
    term = node.campaign().term
    node.receive("n2", Vote(term - 1))  # first, because pysyncobj checks only the last vote's term
    node.receive("n1", Vote(term))
    assert node.core.state_name() == "candidate"


def logs_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    original = Elections.on_vote_request

    def on_vote_request(self: Elections, node: Any, request: VoteRequest) -> None:
        last = self._journal
        request = msgspec.structs.replace(
            request, last_index=last.last_index, last_term=last.last_term
        )
        original(self, node, request)

    patch.setattr(Elections, "on_vote_request", on_vote_request)


@broken_by(logs_are_not_compared)
def test_vote_is_denied_to_a_less_up_to_date_log(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    node.now += TIMEOUT_S
    node.take(Vote)
    node.receive("n2", VoteRequest(term=7, last_index=1, last_term=1, transfer=False, voter=""))
    node.flush()
    assert node.take(Vote) == []


def keepalive_is_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replicator, "on_alive", lambda self, node, message: None)


@broken_by(keepalive_is_ignored)
def test_keepalives_satisfy_check_quorum(node: RaftNode) -> None:
    term = node.lead()
    node.flush()
    for _ in range(10):
        node.now += 0.5 * node.core.timing.check_quorum_s
        for peer in ("n1", "n2"):
            node.receive(peer, Alive(term))
    assert node.core.state_name() == "leader"


def test_election_waits_for_round_trips_longer_than_its_timeout(node: RaftNode) -> None:
    in_flight: list[tuple[float, str, Message]] = []
    while not node.core.is_leader:
        assert node.now < TIMEOUT_S
        node.wait(0.01)
        node.flush()
        for peer, sent in node.sent:
            if isinstance(sent, PreVoteRequest):
                in_flight.append((node.now + 0.9, peer, PreVoteReply(0, sent.round, granted=True)))
            elif isinstance(sent, VoteRequest):
                in_flight.append((node.now + 0.9, peer, Vote(sent.term)))
        node.sent.clear()
        while in_flight and in_flight[0][0] <= node.now:
            node.receive(*in_flight.pop(0)[1:])
    assert node.core.term() == 1
    node.follow(term=2, log=[1, 2])
    node.wait(Timing().election_timeout_s_max)
    assert node.take(PreVoteRequest), "the next failover has the configured timeout"


@pytest.mark.parametrize("voters", range(2, 10))
@pytest.mark.parametrize("leader", [None, Peer("n0")])
def test_each_voter_has_its_own_range_of_election_timeouts(
    voters: int, leader: Peer | None
) -> None:
    timing = Timing()
    config = Config.of(Member(f"n{number}", "host", number) for number in range(voters))
    bounds_s = [
        ElectionTimeout(Members(member.id, "", config), timing).choose_s(random_s, leader)
        for member in config.members
        if leader is None or member.id != leader.id
        for random_s in (timing.election_timeout_s_min, timing.election_timeout_s_max)
    ]
    assert bounds_s == sorted(set(bounds_s))
    assert timing.election_timeout_s_min <= bounds_s[0]
    assert bounds_s[-1] <= timing.election_timeout_s_max
