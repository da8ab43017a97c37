"""The majority, as the members change: chapter 4 of Ongaro's thesis."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cute_logger.replication.errors import MembershipConflict
from cute_logger.replication.raft import progress
from cute_logger.replication.raft.fatal import Fatal
from cute_logger.replication.raft.members import Config, Member, with_member
from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    PreVoteRequest,
    Vote,
    VoteRequest,
)
from support.raft_rules import PEERS, SOON_S, TIMEOUT_S, RaftNode, RecordingProposal
from support.raft_steps import (
    NAMES,
    acknowledge,
    config_entry,
    config_of,
    keep_leading,
    lead_until_idle,
    propose,
    restart_with,
    take_entries,
)


def test_half_of_the_voters_are_no_majority_even_with_a_learner(node: RaftNode) -> None:
    restart_with(node, config_of(NAMES[:4], learners=["n4"]))
    node.pre_vote("n1", "n4")
    assert node.core.term() == 0
    term = node.campaign().term
    for peer in ("n4", "n1", "n2"):
        assert not node.core.is_leader
        node.receive(peer, Vote(term))
    assert node.core.is_leader

    read_indexes: list[int | None] = []
    node.core.read_index(read_indexes.append)
    node.flush()
    acknowledge(node, "n1", "n4")
    assert node.core.commit_index() == 0
    assert read_indexes == []
    acknowledge(node, "n2")
    assert node.core.commit_index() == 1
    assert read_indexes == [1]


def test_sole_voter_leads_at_once_and_commits_what_it_has_fsynced(node: RaftNode) -> None:
    restart_with(node, config_of(["n0"]))
    node.wait(0.001)
    node.flush()
    index = node.core.propose(b"x", RecordingProposal())
    node.core.tick()
    assert node.machine.indexes == [1]
    node.flush()
    assert node.machine.indexes == [1, index]
    assert not node.core.has_work()
    assert not node.core.has_followers
    assert node.core.quorum_heard_at() == pytest.approx(node.monotonic(), abs=0.001)


def test_sole_voter_sends_nothing_in_a_term_that_it_could_lead_again(node: RaftNode) -> None:
    """The learner would keep the first entry 2, since the second has the same index and term."""

    def lead_and_propose(command: bytes) -> tuple[int, int]:
        restart_with(node, config_of(["n0"], learners=["n1"]))
        node.wait(TIMEOUT_S)
        index = node.core.propose(command, RecordingProposal())
        node.wait(SOON_S)
        return index, node.core.term()

    lost = lead_and_propose(b"lost")
    node.lose_power()
    assert lead_and_propose(b"kept") == lost
    assert node.sent == []

    node.flush()
    node.wait(SOON_S)
    assert take_entries(node, "n1") == [1, 2]
    node.core.propose(b"sent before its fsync", RecordingProposal())
    acknowledge(node, "n1", index=2)
    assert take_entries(node, "n1") == [3]


def test_second_leader_in_a_term_stops_the_node(node: RaftNode) -> None:
    term = node.lead()
    with pytest.raises(Fatal, match="two leaders"):
        node.follow(term)


def test_voter_with_an_unknown_disk_is_not_asked_for_a_bootstrap_vote(node: RaftNode) -> None:
    """Any empty disk would grant that."""
    config = config_of().put(Member("n3", "n3", 0, disk_id="its disk"))
    restart_with(node, config.put(Member("n4", "n4", 0, disk_id=None)))
    node.pre_vote("n1", "n2")
    node.flush()
    requests = dict(node.take(VoteRequest))
    assert requests["n3"].voter == "its disk"
    assert requests["n4"].voter is not None


@pytest.mark.parametrize(
    "config",
    [config_of(PEERS), config_of().put(Member("n0", "n0", 0, disk_id="former disk"))],
    ids=["removed", "another disk"],
)
def test_node_that_is_no_voter_does_not_campaign(node: RaftNode, config: Config) -> None:
    restart_with(node, config)
    node.wait(TIMEOUT_S)
    assert node.take(PreVoteRequest) == []


def test_config_is_in_effect_from_its_append_until_its_truncation(node: RaftNode) -> None:
    def asked_for_pre_votes() -> list[str]:
        node.wait(TIMEOUT_S)
        return [peer for peer, _ in node.take(PreVoteRequest)]

    first, second = config_of(), config_of().without("n4")
    entries = [config_entry(first, 1, 1), config_entry(second, 2, 1)]
    changes = node.core.members.changes
    node.receive("n1", AppendEntries(1, 1, 0, 0, 0, entries))
    assert node.core.members.changes > changes, "the transport would miss the new members"
    node.follow(term=1, log=[1, 1, 1])
    assert asked_for_pre_votes() == ["n1", "n2", "n3"]
    changes = node.core.members.changes
    node.follow(term=2, log=[1, 2], leader="n2")
    assert node.core.members.newest == first
    assert node.core.members.changes > changes, "the transport would not reconnect n4"
    assert asked_for_pre_votes() == PEERS


def test_new_leader_changes_members_only_after_its_first_entry_is_applied(node: RaftNode) -> None:
    assert not node.core.may_change_members()
    node.lead()
    assert not node.core.may_change_members()
    node.replicate_to("n1", "n2")
    assert node.core.may_change_members()


def test_change_is_refused_unless_old_and_new_majorities_overlap(node: RaftNode) -> None:
    named_disks = [Member(name, name, 0, disk_id=name) for name in PEERS]
    restart_with(node, Config.of([Member("n0", "n0", 0, disk_id=""), *named_disks]))
    for peer in PEERS:
        node.core.on_introduced(peer, peer)
    lead_until_idle(node)
    before = node.core.members.newest
    for config in (
        before.without("n3").without("n4"),
        before.put(Member("n4", "n4", 0, disk_id="another disk")),
        before.without("n0"),
        with_member(before, "n0", ("n0", 0), as_voter=False),
    ):
        with pytest.raises(MembershipConflict, match="one voter"):
            node.core.change_members(config)
    assert node.core.members.newest == before


def test_change_is_refused_if_the_new_voters_have_no_live_majority(node: RaftNode) -> None:
    lead_until_idle(node)
    keep_leading(node, TIMEOUT_S, alive=["n1", "n2"])
    config = node.core.members.newest.without("n2")
    assert not node.core.awaits_replies(config, node.core.sent), "the refusal must not wait"
    with pytest.raises(MembershipConflict, match="no reachable majority"):
        node.core.change_members(config)


def test_removal_waits_for_fresh_replies_of_the_remaining_voters(node: RaftNode) -> None:
    lead_until_idle(node)
    config = node.core.members.newest
    sequence = node.core.sent
    acknowledge(node, *PEERS)
    assert not node.core.awaits_replies(config, sequence), "no voter is removed"
    keep_leading(node, SOON_S)
    for peer in ("n4", "n1", "n2"):
        assert node.core.awaits_replies(config.without("n4"), sequence)
        acknowledge(node, peer)
    assert not node.core.awaits_replies(config.without("n4"), sequence)
    assert not node.core.all_replied(sequence)
    acknowledge(node, "n3")
    assert node.core.all_replied(sequence)


def test_removed_voter_stops_counting_before_its_removal_is_committed(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.change_members(node.core.members.newest.without("n4"))
    node.flush()
    assert take_entries(node, "n4") == []
    acknowledge(node, "n1", "n4")
    assert node.core.commit_index() == 1
    acknowledge(node, "n2", "n3")
    assert node.core.commit_index() == 2


def test_voter_with_a_new_disk_loses_its_acknowledgements_and_returns_as_a_learner(
    node: RaftNode,
) -> None:
    lead_until_idle(node)
    (index,) = propose(node)
    acknowledge(node, "n1")
    node.core.on_introduced("n1", "")
    assert node.core.match_index("n1") == index, "the same disk has reconnected"
    node.core.on_introduced("n1", "new disk")
    assert node.core.match_index("n1") == 0
    acknowledge(node, "n2")
    assert node.core.commit_index() < index
    node.flush()
    acknowledge(node, "n2", "n3")
    assert "n1" not in node.core.members.newest.voters()

    acknowledge(node, "n1")
    node.flush()
    acknowledge(node, "n2", "n3")
    assert node.core.members.newest == config_of().put(Member("n1", "n1", 0, disk_id="new disk"))
    assert not node.core.has_work()


def test_new_leader_finishes_the_promotion_that_its_predecessor_began(node: RaftNode) -> None:
    restart_with(node, with_member(config_of(NAMES[:4], ["n4"]), "n4", ("n4", 0), as_voter=True))
    lead_until_idle(node)
    assert node.core.members.newest == config_of()


def test_first_disk_of_a_voter_becomes_its_own(node: RaftNode) -> None:
    restart_with(node, config_of().put(replace(config_of().get("n4"), disk_id=None)))
    lead_until_idle(node)
    assert node.core.members.newest == config_of()


def add_future_voter(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.on_introduced("n5", "")
    node.core.on_connected("n5")
    node.core.change_members(with_member(node.core.members.newest, "n5", ("n5", 0), as_voter=True))
    for _ in range(2):  # the second change records its disk id
        node.replicate_to("n1", "n2")


def test_promotion_waits_while_it_is_held(node: RaftNode) -> None:
    held = {"n5"}
    node.core.hold_promotions(held.__contains__)
    add_future_voter(node)
    acknowledge(node, "n5")
    assert "n5" not in node.core.members.newest.voters()
    held.clear()
    node.core.tick()
    assert "n5" in node.core.members.newest.voters()


def test_learner_that_always_lags_is_promoted_after_a_short_round(node: RaftNode) -> None:
    add_future_voter(node)
    for round_s, is_promoted in ((2 * SOON_S, False), (2 * SOON_S, False), (SOON_S, True)):
        round_end = node.journal.last_index
        propose(node, size=2 * progress.CAUGHT_UP_BYTES)
        keep_leading(node, round_s)
        acknowledge(node, "n5", index=round_end)
        assert ("n5" in node.core.members.newest.voters()) == is_promoted


def test_reply_of_a_node_that_is_no_member_is_ignored(node: RaftNode) -> None:
    term = node.lead()
    node.flush()
    node.core.on_connected("stranger")
    node.receive("stranger", AppendReply(term, 1, next_index=2, success=True))
    acknowledge(node, "n1")
    assert node.core.commit_index() == 0


def test_added_voter_counts_at_once_and_a_demoted_one_no_longer(node: RaftNode) -> None:
    restart_with(node, config_of(NAMES[:4]))
    node.core.on_introduced("n4", "its disk")
    lead_until_idle(node)
    node.core.change_members(config_of().put(Member("n4", "n4", 0, disk_id="its disk")))
    node.flush()
    acknowledge(node, "n1", "n4")
    assert node.core.commit_index() == 2

    node.core.change_members(with_member(node.core.members.newest, "n4", ("n4", 0), as_voter=False))
    read_indexes: list[int | None] = []
    node.core.read_index(read_indexes.append)
    node.flush()
    acknowledge(node, "n1", "n4")
    assert read_indexes == []


def test_learner_that_replies_often_but_stays_behind_is_not_promoted(node: RaftNode) -> None:
    add_future_voter(node)
    indexes = propose(node, count=4, size=2 * progress.CAUGHT_UP_BYTES)
    for index in (1, indexes[0], indexes[1], indexes[2]):
        acknowledge(node, "n5", index=index)
    assert "n5" not in node.core.members.newest.voters()


def test_first_config_is_never_replaced(node: RaftNode) -> None:
    node.receive("n1", AppendEntries(1, 1, 0, 0, 0, [config_entry(config_of(), 1, 1)]))
    with pytest.raises(Fatal, match="bootstrap entry"):
        node.follow(term=2, log=[2], leader="n2")


def test_only_a_leader_knows_that_all_members_have_caught_up(node: RaftNode) -> None:
    assert not node.core.all_caught_up()
    assert not node.core.has_followers
    assert not node.core.has_many_waiting
    node.lead()
    node.replicate_to("n1", "n2", "n3")
    assert not node.core.all_caught_up()
    node.replicate_to("n4")
    assert node.core.all_caught_up()


def test_leaders_contact_is_as_old_as_that_of_its_majority(node: RaftNode) -> None:
    """Reads of bounded staleness depend on this time."""
    lead_until_idle(node)
    keep_leading(node, TIMEOUT_S, alive=["n1", "n2"])
    heard_at = node.monotonic()
    keep_leading(node, SOON_S, alive=["n1"])
    assert node.core.quorum_heard_at() == pytest.approx(heard_at, abs=0.01)
    node.wait(TIMEOUT_S)
    assert node.core.silence_s() == pytest.approx(node.monotonic() - heard_at, abs=0.01)
