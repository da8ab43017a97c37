"""A linearizable read is confirmed only by messages that were sent after it began."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    ReadIndexReply,
    ReadIndexRequest,
)
from cute_logger.replication.raft.read_barrier import ASK_AGAIN_S, ReadBarrier
from support.raft_rules import PEERS, RaftNode
from support.raft_steps import acknowledge, config_of, lead_until_idle, propose, restart_with


def barrier_of(node: RaftNode) -> ReadBarrier:
    return ReadBarrier(node.core, node.gate, "00a1b2c3d4e5")


def test_replies_to_earlier_messages_do_not_confirm_a_read(node: RaftNode) -> None:
    term = lead_until_idle(node)
    first: list[int | None] = []
    second: list[int | None] = []
    node.core.read_index(first.append)
    node.core.tick()
    assert sorted(peer for peer, _ in node.take(AppendEntries)) == PEERS
    node.core.tick()
    assert node.sent == [], "one round is enough"

    before_second = node.core.sent
    node.core.read_index(second.append)
    node.core.tick()
    heartbeats = dict(node.take(AppendEntries))
    for peer in PEERS:
        node.receive(peer, AppendReply(term, before_second, next_index=2, success=True))
    assert (first, second) == ([1], [])
    for peer, heartbeat in heartbeats.items():
        node.receive(peer, AppendReply(term, heartbeat.sequence, next_index=2, success=True))
    assert (first, second) == ([1], [1])


def test_each_read_gets_its_own_heartbeat_with_a_single_follower(node: RaftNode) -> None:
    restart_with(node, config_of(["n0", "n1"]))
    lead_until_idle(node)
    for _ in range(2):
        node.core.read_index(lambda index: None)
        node.core.tick()
        assert [peer for peer, _ in node.take(AppendEntries)] == ["n1"]


def test_rejection_of_an_earlier_process_does_not_confirm_a_read(node: RaftNode) -> None:
    """The rejection has the follower's term, in which the restarted sender may be the leader."""
    node.follow(term=2)
    node.sent.clear()
    node.receive("n1", AppendEntries(1, 900, 0, 0, 0, []))
    ((_, rejection),) = node.take(AppendReply)

    term = lead_until_idle(node)
    for peer in PEERS:
        node.receive(peer, replace(rejection, term=term))
    indexes: list[int | None] = []
    node.core.read_index(indexes.append)
    node.core.tick()
    assert indexes == []
    acknowledge(node, "n1", "n2")
    assert indexes == [1]


@pytest.mark.parametrize("ahead", [1, 900])
def test_number_that_this_process_has_not_sent_confirms_no_read(node: RaftNode, ahead: int) -> None:
    restart_with(node, config_of(["n0", "n1", "n2"]))
    term = lead_until_idle(node)
    node.receive("n1", AppendReply(term, node.core.sent + ahead, next_index=1, success=False))
    indexes: list[int | None] = []
    node.core.read_index(indexes.append)
    node.core.tick()
    assert indexes == []
    assert node.core.match_index("n1") == 1, "the follower has lost no entries"
    acknowledge(node, "n1")
    assert indexes == [1]


def test_voter_with_another_disk_does_not_confirm_a_read(node: RaftNode) -> None:
    node.lead()
    node.core.on_introduced("n1", "another disk")
    indexes: list[int | None] = []
    node.core.read_index(indexes.append)
    node.core.tick()
    acknowledge(node, "n1", "n2")
    assert indexes == []


def test_leader_confirms_its_own_reads_and_those_of_followers(node: RaftNode) -> None:
    lead_until_idle(node)
    (index,) = propose(node)
    acknowledge(node, "n1", "n2")
    barrier = barrier_of(node)
    indexes: list[int | None] = []
    barrier.ask(indexes.append)
    barrier.on_request("n4", ReadIndexRequest(7))
    node.core.tick()
    assert indexes == []
    assert node.take(ReadIndexReply) == []
    acknowledge(node, "n1", "n2")
    assert indexes == [index]
    assert node.take(ReadIndexReply) == [("n4", ReadIndexReply(7, index))]


def test_node_that_does_not_lead_gives_no_read_index(node: RaftNode) -> None:
    barrier = barrier_of(node)
    indexes: list[int | None] = []
    barrier.ask(indexes.append)
    assert indexes == [None]
    node.follow(term=1, log=[1], commit=1)
    barrier.on_request("n4", ReadIndexRequest(7))
    assert node.take(ReadIndexReply) == [("n4", ReadIndexReply(7, None))]


def test_read_does_not_share_a_request_that_was_sent_before_it(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    barrier = barrier_of(node)
    first: list[int | None] = []
    second: list[int | None] = []
    barrier.ask(first.append)
    assert barrier.is_requested
    barrier.ask(second.append)
    ((_, request),) = node.take(ReadIndexRequest)
    barrier.on_reply(ReadIndexReply(request.request, 1))
    assert (first, second) == ([1], [])

    assert barrier.is_requested
    barrier.poll()
    ((_, request),) = node.take(ReadIndexRequest)
    barrier.on_reply(ReadIndexReply(request.request, 2))
    assert (first, second) == ([1], [2])
    assert not barrier.is_requested


def test_read_outlasts_a_lost_request_and_a_former_leaders_refusal(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    barrier = barrier_of(node)
    indexes: list[int | None] = []
    barrier.ask(indexes.append)
    barrier.poll()
    ((_, first),) = node.take(ReadIndexRequest)
    node.now += 2 * ASK_AGAIN_S
    barrier.poll()
    ((_, again),) = node.take(ReadIndexRequest)
    barrier.on_reply(ReadIndexReply(first.request, None))
    barrier.on_reply(ReadIndexReply(again.request, 1))
    assert indexes == [1]
