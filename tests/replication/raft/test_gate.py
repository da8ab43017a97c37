"""A reply leaves after the fsync that it depends on, in order, and on its own connection."""

from __future__ import annotations

from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    SnapshotData,
    Vote,
    VoteRequest,
)
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.wal.wal import Entry
from support.raft_rules import RaftNode


def receive_entry(node: RaftNode, index: int) -> None:
    previous_term = node.journal.last_term
    entries = [Entry(COMMAND, index, 1)]
    node.receive("n1", AppendEntries(1, index, 0, index - 1, previous_term, entries))


def take_acknowledged(node: RaftNode) -> list[int]:
    return [reply.next_index - 1 for _, reply in node.take(AppendReply)]


def test_fsync_releases_only_the_replies_for_what_it_wrote(node: RaftNode) -> None:
    receive_entry(node, 1)
    flush = node.journal.wal.begin_flush()
    receive_entry(node, 2)
    flush.run()
    node.journal.wal.end_flush(flush)
    node.gate.release()
    assert take_acknowledged(node) == [1]
    node.flush()
    assert take_acknowledged(node) == [2]


def test_reply_does_not_overtake_one_that_is_held(node: RaftNode) -> None:
    receive_entry(node, 1)
    flush = node.journal.wal.begin_flush()
    flush.run()
    node.journal.wal.end_flush(flush)
    node.receive("n1", AppendEntries(1, 2, 0, prev_index=7, prev_term=1, entries=[]))
    node.gate.release()
    assert [reply.sequence for _, reply in node.take(AppendReply)] == [1, 2]


def test_held_vote_and_newest_reply_are_not_replaced(node: RaftNode) -> None:
    node.receive("n1", VoteRequest(1, 0, 0, transfer=False, voter=""))
    for sequence in (2, 1):
        node.receive("n1", AppendEntries(1, sequence, 0, 0, 0, []))
    node.sent.clear()
    node.flush()
    assert node.sent[:2] == [("n1", Vote(1)), ("n1", AppendReply(1, 2, 1, success=True))]


def test_held_replies_are_dropped_with_their_connection(node: RaftNode) -> None:
    receive_entry(node, 1)
    node.core.on_disconnected("n1")
    node.core.on_connected("n1")
    node.flush()
    assert take_acknowledged(node) == []


def test_message_that_promises_nothing_does_not_wait_for_the_fsync(node: RaftNode) -> None:
    receive_entry(node, 1)
    for data in (b"bytes", None):
        node.gate.post("n1", SnapshotData(1, data))
        assert node.take(SnapshotData) == [("n1", SnapshotData(1, data))]
    assert node.gate.sent_bytes == len(b"bytes")
