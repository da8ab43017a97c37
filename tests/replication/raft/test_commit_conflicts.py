"""A follower notices a leader that lacks committed entries, in every message that shows it."""

from __future__ import annotations

import pytest

from cute_logger.replication.raft.fatal import CommitConflict
from cute_logger.replication.raft.messages import AppendEntries, AppendReply, Message, SnapshotOffer
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.wal.wal import Entry
from support.raft_rules import RaftNode


def messages_with(term: int) -> list[Message]:
    """Return messages from a leader of term 3 whose second entry has `term`."""
    return [
        AppendEntries(3, 1, 2, 2, term, []),
        AppendEntries(3, 1, 2, 1, 1, [Entry(COMMAND, 2, term)]),
        SnapshotOffer(3, 1, 2, term, 100),
    ]


@pytest.fixture(params=[0, 2, 3], ids="log dropped up to {}".format)
def follower(node: RaftNode, request: pytest.FixtureRequest) -> RaftNode:
    node.restart()
    node.follow(term=2, log=[1, 1, 2], commit=3)
    node.journal.wal.forget_through(request.param)
    node.sent.clear()
    return node


@pytest.mark.parametrize("message", messages_with(term=3))
def test_conflict_with_a_committed_entry_is_fatal(follower: RaftNode, message: Message) -> None:
    with pytest.raises(CommitConflict, match="only copy"):
        follower.receive("n2", message)
    follower.flush()
    assert not follower.take(AppendReply)
    assert follower.journal.last_index == 3


@pytest.mark.parametrize("message", messages_with(term=1))
def test_matching_committed_entry_is_acknowledged(follower: RaftNode, message: Message) -> None:
    follower.receive("n2", message)
    follower.flush()
    assert [reply.success for _, reply in follower.take(AppendReply)] == [True]


@pytest.mark.parametrize("term", [1, 3])
def test_conflict_with_the_last_committed_entry_is_fatal(follower: RaftNode, term: int) -> None:
    with pytest.raises(CommitConflict):
        follower.receive("n2", AppendEntries(3, 1, 0, 2, 1, [Entry(COMMAND, 3, term)]))
    assert follower.journal.term_at(3) == 2


def test_dropped_entry_may_have_the_term_of_the_last_dropped_one(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1], commit=2)
    node.journal.wal.forget_through(2)
    node.sent.clear()
    node.follow(term=1, log=[1])
    assert [reply.success for _, reply in node.take(AppendReply)] == [True]
