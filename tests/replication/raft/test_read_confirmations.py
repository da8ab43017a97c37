"""A request or an `Alive` confirms a linearizable read, under the conditions in `DESIGN.md`."""

from __future__ import annotations

import pytest

from cute_logger.replication.raft.members import Config, with_member
from cute_logger.replication.raft.messages import (
    Alive,
    AppendEntries,
    AppendReply,
    CommitNotice,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    SnapshotOffer,
    TimeoutNow,
    Vote,
    VoteRequest,
)
from cute_logger.replication.raft.read_barrier import ASK_AGAIN_S, ReadBarrier
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.folder.node_mark import Succession
from cute_logger.storage.wal.wal import Entry
from support.raft_rules import PEERS, RaftNode, RecordingProposal
from support.raft_steps import (
    NAMES,
    acknowledge,
    config_of,
    lead_until_idle,
    propose,
    restart_with,
    take_entries,
)

THREE = config_of(NAMES[:3])
FENCE = Succession("old", "new", "n2", "", 10, 1)
REQUEST = 7


def barrier_of(node: RaftNode) -> ReadBarrier:
    return ReadBarrier(node.core, node.gate, "00a1b2c3d4e5")


def lead(node: RaftNode, config: Config = THREE) -> int:
    """Become the idle leader of `config`, and return the term."""
    restart_with(node, config)
    return lead_until_idle(node)


def request_read(node: RaftNode, peer: str, term: int) -> list[int | None]:
    """Deliver a follower's request; return the indexes of the replies that need no round."""
    barrier_of(node).on_request(peer, ReadIndexRequest(REQUEST, term))
    return take_indexes(node)


def take_indexes(node: RaftNode) -> list[int | None]:
    return [reply.index for _, reply in node.take(ReadIndexReply)]


def finish_round(node: RaftNode, *peers: str) -> list[int | None]:
    """Have these peers reply to a round; return the indexes of the replies to followers' reads."""
    node.core.tick()
    acknowledge(node, *peers)
    return take_indexes(node)


def begin_round(node: RaftNode) -> list[int | None]:
    """Begin a read at the leader, and return the list that gets its index."""
    indexes: list[int | None] = []
    node.core.read_index(indexes.append)
    node.core.tick()
    return indexes


def confirm(node: RaftNode, *peers: str) -> None:
    """Have these peers confirm the newest message, as they do while their disks are busy."""
    for peer in peers:
        node.receive(peer, Alive(node.core.term(), node.core.sent))


def follow_until_synced(node: RaftNode) -> None:
    """Apply entry 1 of term 1, and learn from the next heartbeat that it is the newest."""
    node.follow(term=1, log=[1], commit=1)
    node.receive("n1", AppendEntries(1, 2, 1, 1, 1, []))
    assert node.core.synced


def follow_with_busy_disk(node: RaftNode, term: int = 1) -> None:
    """Have entry 1 wait for its fsync, just after the keepalive that this causes."""
    node.receive("n1", AppendEntries(term, 1, 0, 0, 0, [Entry(COMMAND, 1, term)]))
    node.sent.clear()


# ---- a request confirms its own reads: the leader


@pytest.mark.parametrize("voters", [2, 3])
def test_request_of_a_voter_in_the_leaders_term_needs_no_round(node: RaftNode, voters: int) -> None:
    term = lead(node, config_of(NAMES[:voters], learners=NAMES[voters:]))
    (committed,) = propose(node)
    acknowledge(node, "n1")
    propose(node)
    assert request_read(node, "n1", term) == [committed]
    node.core.tick()
    assert node.sent == []


@pytest.mark.parametrize("request_term", [0, 1, 3], ids=["none", "earlier", "later"])
def test_request_without_the_leaders_term_waits_for_a_round(
    node: RaftNode, request_term: int
) -> None:
    node.follow(term=1)
    assert lead(node) == 2
    assert request_read(node, "n1", request_term) == []
    assert finish_round(node, "n1") == [1]


@pytest.mark.parametrize("voters", [4, 5])
def test_request_waits_for_a_round_if_two_voters_are_no_majority(
    node: RaftNode, voters: int
) -> None:
    term = lead(node, config_of(NAMES[:voters]))
    assert request_read(node, "n1", term) == []
    assert finish_round(node, "n1") == []
    assert finish_round(node, "n2") == [1]


@pytest.mark.parametrize("peer", ["n3", "n4"], ids=["learner", "no member"])
def test_request_of_a_node_that_does_not_vote_waits_for_a_round(node: RaftNode, peer: str) -> None:
    term = lead(node, config_of(NAMES[:3], learners=["n3"]))
    node.core.on_introduced(peer, "")
    assert request_read(node, peer, term) == []
    assert finish_round(node, peer) == []
    assert finish_round(node, "n1") == [1]


def test_request_of_a_voter_that_lost_its_folder_waits_for_a_round(node: RaftNode) -> None:
    term = lead(node)
    node.core.on_introduced("n1", "another disk")
    assert request_read(node, "n1", term) == []
    assert finish_round(node, "n1") == []
    assert finish_round(node, "n2") == [1]


def test_request_waits_for_a_round_until_the_noop_is_applied(node: RaftNode) -> None:
    """The previous leader may have acknowledged entry 2, which is not committed here yet."""
    restart_with(node, THREE)
    node.follow(term=1, log=[1, 1], commit=1)
    term = node.lead()
    node.flush()
    assert request_read(node, "n1", term) == []
    assert finish_round(node, "n1") == [3]
    assert request_read(node, "n1", term) == [3]


@pytest.mark.parametrize(
    ("before", "after"), [(4, 3), (3, 2), (2, 3)], ids=["4 to 3", "3 to 2", "2 to 3"]
)
def test_request_waits_for_a_round_during_a_change_of_members(
    node: RaftNode, before: int, after: int
) -> None:
    term = lead(node, config_of(NAMES[:before]))
    node.core.change_members(config_of(NAMES[:after]))
    node.flush()
    assert request_read(node, "n1", term) == []
    assert finish_round(node, "n1") == [1]
    assert request_read(node, "n1", term) == [2]


def test_request_waits_for_a_round_during_a_handover(node: RaftNode) -> None:
    term = lead(node)
    node.core.transfer_leadership("n2")
    node.core.tick()
    assert node.take(TimeoutNow)
    assert request_read(node, "n1", term) == []
    node.receive("n2", VoteRequest(term + 1, 1, term, transfer=True, voter=""))
    assert take_indexes(node) == [None]


def test_fenced_leader_gives_no_read_index(node: RaftNode) -> None:
    term = lead(node)
    node.core.members.fenced_by = FENCE
    assert request_read(node, "n1", term) == []
    assert finish_round(node, "n1") == [None]


def test_delayed_request_gets_no_index_from_a_former_leader(node: RaftNode) -> None:
    term = lead(node)
    node.core.resign()
    assert node.core.term() == term
    assert request_read(node, "n1", term) == [None]


def test_request_confirms_no_other_reads(node: RaftNode) -> None:
    """The request may have been sent before they began."""
    term = lead(node)
    earlier = begin_round(node)
    assert request_read(node, "n1", term) == [1]
    later = begin_round(node)
    assert (earlier, later) == ([], [])


def test_commit_notice_precedes_the_reply(node: RaftNode) -> None:
    term = lead(node)
    (index,) = propose(node)
    acknowledge(node, "n2")
    node.sent.clear()
    for _ in range(2):
        barrier_of(node).on_request("n1", ReadIndexRequest(REQUEST, term))
    reply = ("n1", ReadIndexReply(REQUEST, index))
    assert node.sent == [("n1", CommitNotice(term, index, term)), reply, reply]


# ---- a request confirms its own reads: the follower


def test_each_request_has_the_term_in_which_it_is_sent(node: RaftNode) -> None:
    follow_until_synced(node)
    barrier = barrier_of(node)
    barrier.ask(lambda index: None)
    ((_, first),) = node.take(ReadIndexRequest)
    node.follow(term=3)
    node.now += 2 * ASK_AGAIN_S
    barrier.poll()
    ((_, again),) = node.take(ReadIndexRequest)
    assert (first.term, again.term) == (1, 3)


def test_follower_that_has_voted_for_a_successor_confirms_no_earlier_term(node: RaftNode) -> None:
    follow_until_synced(node)
    node.receive("n2", VoteRequest(2, 1, 1, transfer=True, voter=""))
    node.flush()
    assert node.take(Vote)
    for _ in "before", "after a power loss":
        for sequence in (3, 4):  # a node that accepted both would be synced
            node.receive("n1", AppendEntries(1, sequence, 1, 1, 1, []))
        barrier_of(node).ask(lambda index: None)
        assert 1 not in [request.term for _, request in node.take(ReadIndexRequest)]
        node.lose_power()


def test_follower_that_serves_no_reads_yet_asks_for_a_round(node: RaftNode) -> None:
    """Without the round's heartbeat, its read would pass the barrier and then be refused."""
    node.follow(term=1, log=[1], commit=1)
    assert not node.core.synced
    barrier_of(node).ask(lambda index: None)
    assert [request.term for _, request in node.take(ReadIndexRequest)] == [0]
    node.receive("n1", AppendEntries(1, 2, 1, 1, 1, []))
    assert node.core.synced


def test_fenced_follower_confirms_no_term(node: RaftNode) -> None:
    follow_until_synced(node)
    node.core.members.fenced_by = FENCE
    barrier_of(node).ask(lambda index: None)
    assert [request.term for _, request in node.take(ReadIndexRequest)] == [0]


# ---- a heartbeat is confirmed before the fsync: the follower


def test_each_heartbeat_is_confirmed_while_its_reply_waits_for_an_fsync(node: RaftNode) -> None:
    follow_with_busy_disk(node)
    for sequence in (2, 3):
        node.receive("n1", AppendEntries(1, sequence, 0, 1, 1, []))
    assert node.sent == [("n1", Alive(1, 2)), ("n1", Alive(1, 3))]
    node.flush()
    assert [reply.sequence for _, reply in node.take(AppendReply)] == [3]


def test_heartbeat_gets_only_its_reply_if_the_disk_is_idle(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    node.sent.clear()
    node.receive("n1", AppendEntries(1, 2, 0, 1, 1, []))
    assert node.sent == [("n1", AppendReply(1, 2, 2, success=True))]


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(AppendEntries(1, 900, 0, 0, 0, []), id="earlier term"),
        pytest.param(AppendEntries(2, 2, 0, 5, 2, []), id="rejected"),
        pytest.param(AppendEntries(2, 2, 0, 1, 2, [Entry(COMMAND, 2, 2)]), id="entries"),
        pytest.param(SnapshotOffer(2, 2, 0, 0, 100), id="snapshot offer"),
    ],
)
def test_other_messages_get_only_a_keepalive_for_each_period(
    node: RaftNode, message: Message
) -> None:
    follow_with_busy_disk(node, term=2)
    node.receive("n1", message)
    assert node.sent == []
    node.now += 2 * node.core.timing.append_period_s
    node.receive("n1", message)
    assert node.sent == [("n1", Alive(2, 0))]


def test_fenced_follower_confirms_no_heartbeat(node: RaftNode) -> None:
    follow_with_busy_disk(node)
    node.core.members.fenced_by = FENCE
    node.receive("n1", AppendEntries(1, 2, 0, 1, 1, []))
    assert node.sent == []


# ---- a heartbeat is confirmed before the fsync: the leader


def test_majority_of_confirmations_and_replies_completes_a_read(node: RaftNode) -> None:
    lead_until_idle(node)
    indexes = begin_round(node)
    confirm(node, "n1", "n1")
    assert indexes == []
    acknowledge(node, "n1")
    assert indexes == [], "a voter counts once"
    confirm(node, "n2")
    assert indexes == [1]


def test_confirmation_asks_for_a_tick_only_while_reads_wait(node: RaftNode) -> None:
    term = lead_until_idle(node)
    assert not node.core.receive("n1", Alive(term, node.core.sent))
    begin_round(node)
    assert node.core.receive("n1", Alive(term, node.core.sent))
    node.core.resign()
    assert not node.core.receive("n1", Alive(term, node.core.sent))


def test_round_ends_with_an_empty_message_although_entries_are_due(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.propose(b"x", RecordingProposal())
    begin_round(node)
    sent = node.take(AppendEntries)
    for peer in PEERS:
        assert [bool(message.entries) for to, message in sent if to == peer] == [True, False]


def test_confirmation_of_an_earlier_heartbeat_does_not_count(node: RaftNode) -> None:
    term = lead(node)
    before_read = node.core.sent
    indexes = begin_round(node)
    node.receive("n1", Alive(term, before_read))
    node.receive("n1", Alive(term))
    assert indexes == []
    node.receive("n1", Alive(term, before_read + 1))
    assert indexes == [1]


def test_later_keepalive_does_not_withdraw_a_confirmation(node: RaftNode) -> None:
    term = lead_until_idle(node)
    indexes = begin_round(node)
    confirm(node, "n1")
    node.receive("n1", Alive(term))
    confirm(node, "n2")
    assert indexes == [1]


@pytest.mark.parametrize("difference", [-1, 1])
def test_confirmation_of_another_term_does_not_count(node: RaftNode, difference: int) -> None:
    term = lead(node)
    indexes = begin_round(node)
    node.receive("n1", Alive(term + difference, node.core.sent))
    assert indexes == []


@pytest.mark.parametrize("peer", ["n2", "n3", "n4"], ids=["lost folder", "learner", "no member"])
def test_confirmation_of_a_node_that_does_not_vote_does_not_count(
    node: RaftNode, peer: str
) -> None:
    lead(node, config_of(NAMES[:3], learners=["n3"]))
    node.core.transfer_leadership("n1")  # so that n2 stays in the list of voters
    node.core.on_introduced("n2", "another disk")
    indexes = begin_round(node)
    confirm(node, peer)
    assert indexes == []
    confirm(node, "n1")
    assert indexes == [1]


def test_confirmation_of_a_demoted_voter_no_longer_counts(node: RaftNode) -> None:
    lead_until_idle(node)
    indexes = begin_round(node)
    confirm(node, "n4")
    node.core.change_members(with_member(config_of(), "n4", ("n4", 0), as_voter=False))
    confirm(node, "n1")
    assert indexes == []


def test_fenced_leader_ignores_a_confirmation(node: RaftNode) -> None:
    lead(node)
    indexes = begin_round(node)
    node.core.members.fenced_by = FENCE
    confirm(node, "n1")
    assert indexes == [None]


def test_confirmation_commits_nothing(node: RaftNode) -> None:
    lead_until_idle(node)
    propose(node)
    indexes = begin_round(node)
    confirm(node, *PEERS)
    node.wait(2 * node.core.timing.append_period_s)
    assert indexes == [1]
    assert node.core.commit_index() == 1
    assert [node.core.match_index(peer) for peer in PEERS] == [1] * 4


def test_confirmation_does_not_prove_that_voters_could_commit_a_removal(node: RaftNode) -> None:
    lead_until_idle(node)
    smaller, sequence = config_of(NAMES[:4]), node.core.sent
    begin_round(node)
    confirm(node, *PEERS)
    assert node.core.awaits_replies(smaller, sequence)
    acknowledge(node, *PEERS)
    assert not node.core.awaits_replies(smaller, sequence)


def test_confirmation_is_no_reply_for_raising_the_feature_level(node: RaftNode) -> None:
    lead_until_idle(node)
    sequence = node.core.sent
    begin_round(node)
    confirm(node, *PEERS)
    assert not node.core.all_replied(sequence)
    acknowledge(node, *PEERS)
    assert node.core.all_replied(sequence)


def test_confirmation_does_not_hide_that_a_follower_lost_entries(node: RaftNode) -> None:
    term = lead_until_idle(node)
    begin_round(node)
    rejected = node.core.sent
    begin_round(node)
    confirm(node, "n1")
    node.sent.clear()
    node.receive("n1", AppendReply(term, rejected, next_index=1, success=False))
    assert node.core.match_index("n1") == 0
    assert take_entries(node, "n1") == [1]
