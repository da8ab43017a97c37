"""The engine ticks only when the core asks for it, so the core must ask whenever it has work."""

from __future__ import annotations

from cute_logger.replication.raft import leading
from cute_logger.replication.raft.messages import AppendReply, CommitNotice, Report
from support.raft_rules import RaftNode, RecordingProposal
from support.raft_steps import acknowledge, lead_until_idle, propose, take_entries


def test_each_step_of_a_proposal_asks_for_a_tick(node: RaftNode) -> None:
    term = lead_until_idle(node)
    assert not node.core.has_work()
    proposal = RecordingProposal()
    index = node.core.propose(b"x", proposal)
    assert node.core.has_work()
    node.flush()
    assert take_entries(node, "n1") == [index]
    assert not node.core.has_work()

    for peer in ("n1", "n2"):
        asks_for_tick = node.core.receive(peer, AppendReply(term, 1, index + 1, success=True))
    assert asks_for_tick
    node.core.tick()
    assert proposal.outcomes == ["applied"]
    assert not node.core.has_work()
    assert node.core.next_wake() <= node.monotonic() + leading.COMMIT_NOTICE_S
    node.wait(2 * leading.COMMIT_NOTICE_S)
    assert node.core.next_wake() > node.monotonic()


def test_leaders_own_fsync_completes_a_commit(node: RaftNode) -> None:
    lead_until_idle(node)
    index = node.core.propose(b"x", RecordingProposal())
    acknowledge(node, "n1", "n2")
    node.flush()
    assert node.core.commit_index() == index


def test_each_step_of_a_read_asks_for_a_tick(node: RaftNode) -> None:
    term = lead_until_idle(node)
    node.core.read_index(lambda index: None)
    assert node.core.has_work()
    node.core.tick()
    assert node.core.receive("n1", AppendReply(term, node.core.sent, 2, success=True))


def test_transfer_asks_for_a_tick(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.transfer_leadership()
    assert node.core.has_work()


def test_change_of_members_asks_for_a_tick(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.change_members(node.core.members.newest.without("n4"))
    assert node.core.has_work()


def test_new_disk_of_a_follower_asks_for_a_tick(node: RaftNode) -> None:
    lead_until_idle(node)
    node.core.on_introduced("n4", "another disk")
    assert node.core.has_work()


def test_idle_leader_wakes_for_its_next_heartbeat(node: RaftNode) -> None:
    lead_until_idle(node)
    propose(node)
    node.wait(1.5 * node.core.timing.append_period_s)
    assert 0 < node.core.next_wake() - node.monotonic() <= node.core.timing.append_period_s


def test_follower_asks_for_a_tick_only_to_apply_entries(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    assert not node.core.has_work()
    assert not node.core.receive("n2", AppendReply(1, 1, 2, success=True))
    assert not node.core.receive("n2", Report(wall_ms=0))
    assert node.core.receive("n1", CommitNotice(1, 1, 1))
    assert node.core.has_work()
