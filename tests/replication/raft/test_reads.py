"""Linearizable reads by ReadIndex: section 6.4 of Ongaro's thesis."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.leading import Leadership
from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    ReadIndexReply,
    ReadIndexRequest,
)
from cute_logger.replication.raft.read_barrier import ASK_AGAIN_S, LATE_S, ReadBarrier
from cute_logger.replication.raft.roster import Roster
from support.raft_rules import RaftNode, broken_by


def two_of_five_are_a_majority(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Roster, "is_quorum", lambda self, count: count >= 2)


@broken_by(two_of_five_are_a_majority)
def test_read_index_waits_for_a_majority(node: RaftNode) -> None:
    term = node.lead()
    node.flush()
    indexes: list[int | None] = []
    node.core.read_index(indexes.append)
    node.core.tick()
    sent = max(message.sequence for _, message in node.take(AppendEntries))
    node.receive("n1", AppendReply(term, sent, next_index=2, success=True))
    node.receive("n1", AppendReply(term, sent, next_index=2, success=True))
    assert indexes == []
    node.receive("n2", AppendReply(term, sent, next_index=2, success=True))
    assert indexes == [1]


def read_index_is_the_commit_index(patch: pytest.MonkeyPatch) -> None:
    original = Leadership.read_index

    def read_index(self: Leadership, callback: Callable[[int | None], None]) -> None:
        noop, self._noop_index = self._noop_index, 0
        original(self, callback)
        self._noop_index = noop

    patch.setattr(Leadership, "read_index", read_index)


@broken_by(read_index_is_the_commit_index)
def test_read_index_covers_the_entries_of_earlier_terms(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    term = node.lead()
    node.flush()
    first_of_term = node.journal.last_index
    indexes: list[int | None] = []
    node.core.read_index(indexes.append)
    node.core.tick()
    sent = max(message.sequence for _, message in node.take(AppendEntries))
    for peer in ("n1", "n2"):
        node.receive(peer, AppendReply(term, sent, next_index=1, success=True))
    (index,) = indexes
    assert index is not None
    assert index >= first_of_term


def request_numbers_restart(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.__init__

    def init(self: ReadBarrier, core: RaftCore, gate: Gate, token: str) -> None:
        original(self, core, gate, "0")

    patch.setattr(ReadBarrier, "__init__", init)


@broken_by(request_numbers_restart)
def test_read_index_reply_from_before_a_restart_is_ignored(node: RaftNode) -> None:
    """A ReadIndex reply from before the restart may miss entries that were acknowledged since."""
    node.follow(term=1, log=[1])
    ReadBarrier(node.core, node.gate, "00a1b2c3d4e5").ask(lambda index: None)
    ((_, request),) = node.take(ReadIndexRequest)
    node.restart()
    node.follow(term=1, log=[1])
    indexes: list[int | None] = []
    for token in ("f0a1b2c3d4e5", "000000000000"):
        barrier = ReadBarrier(node.core, node.gate, token)
        barrier.ask(indexes.append)
        barrier.on_reply(ReadIndexReply(request.request, 1))
    assert indexes == []


def only_the_newest_reply_counts(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.on_reply

    def on_reply(self: ReadBarrier, reply: ReadIndexReply) -> None:
        if reply.request == self._request:
            original(self, reply)

    patch.setattr(ReadBarrier, "on_reply", on_reply)


@broken_by(only_the_newest_reply_counts)
def test_read_index_reply_counts_after_the_request_was_resent(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    barrier = ReadBarrier(node.core, node.gate, "00a1b2c3d4e5")
    indexes: list[int | None] = []
    barrier.ask(indexes.append)
    ((_, request),) = node.take(ReadIndexRequest)
    node.now += 2 * ASK_AGAIN_S
    barrier.poll()
    barrier.on_reply(ReadIndexReply(request.request, 1))
    assert indexes == [1]


def any_reply_counts(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.on_reply

    def on_reply(self: ReadBarrier, reply: ReadIndexReply) -> None:
        original(self, ReadIndexReply(self._request, reply.index))

    patch.setattr(ReadBarrier, "on_reply", on_reply)


@broken_by(any_reply_counts)
def test_read_index_reply_for_earlier_reads_is_ignored(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    barrier = ReadBarrier(node.core, node.gate, "00a1b2c3d4e5")
    indexes: list[int | None] = []
    barrier.ask(lambda index: None)
    node.now += 2 * ASK_AGAIN_S
    barrier.poll()
    (_, first), (_, again) = node.take(ReadIndexRequest)
    barrier.on_reply(ReadIndexReply(first.request, 1))
    barrier.ask(indexes.append)
    barrier.on_reply(ReadIndexReply(again.request, 1))
    assert indexes == []


def request_is_not_resent(patch: pytest.MonkeyPatch) -> None:
    original = ReadBarrier.poll

    def poll(self: ReadBarrier) -> None:
        if not self._asking:
            original(self)

    patch.setattr(ReadBarrier, "poll", poll)


@broken_by(request_is_not_resent)
def test_read_index_request_is_resent_to_a_new_leader_at_once(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    barrier = ReadBarrier(node.core, node.gate, "00a1b2c3d4e5")
    barrier.ask(lambda index: None)
    node.follow(term=2, log=[1, 2], leader="n2")
    barrier.poll()
    assert [peer for peer, _ in node.take(ReadIndexRequest)] == ["n1", "n2"]


@pytest.mark.parametrize(("leaderless_s", "expected"), [(LATE_S / 2, [1]), (2 * LATE_S, [None])])
def test_read_index_of_a_slow_leader_counts_after_a_brief_loss_of_it(
    node: RaftNode, leaderless_s: float, expected: list[int | None]
) -> None:
    """A leader that pauses for an election timeout would otherwise starve its followers' reads."""
    node.follow(term=1, log=[1])
    barrier = ReadBarrier(node.core, node.gate, "00a1b2c3d4e5")
    indexes: list[int | None] = []
    barrier.ask(indexes.append)
    ((_, request),) = node.take(ReadIndexRequest)
    node.core.on_disconnected("n1")
    assert node.core.leader_id() is None
    node.now += leaderless_s
    barrier.poll()
    barrier.on_reply(ReadIndexReply(request.request, 1))
    assert indexes == expected
