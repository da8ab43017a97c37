"""A learner gets no entry that could keep the voters from electing a leader."""

from __future__ import annotations

from cute_logger.replication.raft.messages import AppendEntries, AppendReply
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.wal.wal import Entry
from support.raft_rules import PEERS, RaftNode, RecordingProposal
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


def demote_last_of(node: RaftNode, count: int) -> int:
    """Lead `count` voters, and append the demotion of the last; return its Raft index."""
    node.core.change_members(config_of(NAMES[: count - 1], learners=[NAMES[count - 1]]))
    node.core.tick()
    return node.core.members.index


def lead_voters(node: RaftNode, count: int) -> None:
    restart_with(node, config_of(NAMES[:count]))
    lead_until_idle(node)


def test_other_of_two_voters_gets_its_demotion_after_the_leaders_fsync(node: RaftNode) -> None:
    lead_voters(node, 2)
    index = demote_last_of(node, 2)
    keep_leading(node, 0.2, alive=["n1"])
    assert take_entries(node, "n1") == []
    node.flush()
    assert take_entries(node, "n1") == [index], "it must not wait for the next heartbeat"


def test_one_of_four_voters_gets_its_demotion_after_the_commit(node: RaftNode) -> None:
    lead_voters(node, 4)
    index = demote_last_of(node, 4)
    (later,) = propose(node)
    assert take_entries(node, "n3") == []
    acknowledge(node, "n1", index=index)
    assert take_entries(node, "n3") == [index, later]


def test_demoted_node_gets_heartbeats_and_earlier_entries_meanwhile(node: RaftNode) -> None:
    lead_voters(node, 4)
    earlier = node.core.propose(b"x", RecordingProposal())
    demote_last_of(node, 4)
    assert take_entries(node, "n3") == [earlier]
    keep_leading(node, 0.2)
    assert "n3" in dict(node.take(AppendEntries))


def test_next_leader_withholds_an_inherited_demotion(node: RaftNode) -> None:
    demotion = config_entry(config_of(NAMES[:4], learners=["n4"]), index=1, term=1)
    node.receive("n1", AppendEntries(1, 1, 0, 0, 0, [demotion]))
    term = node.lead()
    node.flush()
    node.receive("n4", AppendReply(term, node.core.sent, 1, success=False))
    assert take_entries(node, "n4") == []
    acknowledge(node, "n1", "n2")
    assert take_entries(node, "n4") == [1, 2]


def test_learner_gets_only_committed_entries_until_the_noop_is_committed(node: RaftNode) -> None:
    """An earlier leader may have begun to promote it, and would then need its vote."""
    members = config_entry(config_of(NAMES[:4], learners=["n4"]), index=1, term=1)
    inherited = Entry(COMMAND + b"x", 2, 1)
    node.receive("n1", AppendEntries(1, 1, 1, 0, 0, [members, inherited]))
    term = node.lead()
    node.flush()
    node.receive("n4", AppendReply(term, node.core.sent, 1, success=False))
    assert take_entries(node, "n4") == [1]
    acknowledge(node, "n4", index=1)
    assert take_entries(node, "n4") == []
    acknowledge(node, "n1", "n2")
    assert take_entries(node, "n4") == [2, 3], "it must not wait for the next heartbeat"


def test_acknowledgements_of_a_removed_voter_end_with_their_term(node: RaftNode) -> None:
    term = lead_until_idle(node)
    propose(node, count=5)
    acknowledge(node, "n4")
    removal = config_entry(config_of(NAMES[:4]), index=2, term=term + 1)
    node.receive("n1", AppendEntries(term + 1, 1, 2, 1, term, [removal]))
    node.flush()
    node.lead()
    node.replicate_to(*PEERS[:3])
    node.wait(0.01)
    assert not node.core.has_work()
