"""Commit marks reveal a rolled-back disk and a leader without committed entries, and no more."""

from __future__ import annotations

import pytest

from cute_logger.replication.raft.commit_marks import DISKS_MAX, NO_MARK, CommitMarks
from cute_logger.replication.raft.fatal import CommitConflict
from cute_logger.replication.raft.messages import (
    PROTOCOL,
    AppendEntries,
    AppendReply,
    CommitMark,
    Hello,
    Message,
    Opening,
    SnapshotOffer,
)
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.wal.wal import Entry
from support.raft_rules import RaftNode

MARK = CommitMark("disk", "first run", raft_index=10, term=3)


def hello_of(opening: Opening | None, disk_id: str = "disk") -> Hello:
    return Hello(PROTOCOL, "n1", "c", None, disk_id, ("n1", 0), 1, "n0", opening=opening)


def knowing(mark: CommitMark) -> CommitMarks:
    marks = CommitMarks()
    marks.record(hello_of(None, mark.disk_id), mark)
    return marks


def begin_run(node: RaftNode, payload: bytes = b"", cluster: str = "c", disk: str = "disk"):
    marks = node.core.members.marks = CommitMarks.decode(payload)
    marks.begin_run(node.journal.wal, cluster, disk, "second run")
    return marks


def own_index(node: RaftNode) -> int:
    node.core.advance_commit_mark()
    return node.core.members.marks.own.raft_index


def restarted_with_a_mark(node: RaftNode, **identity: str) -> CommitMarks:
    """Restart the node, which has three committed entries and no checkpoint."""
    marks = begin_run(node)
    marks.record(hello_of(None, "other"), MARK._replace(disk_id="other"))
    node.follow(term=2, log=[1, 1, 2, 2], commit=3)
    assert own_index(node) == 3
    node.restart()
    node.sent.clear()
    return begin_run(node, marks.encode("c"), **identity)


@pytest.mark.parametrize(
    ("opening", "is_refused"),
    [
        (Opening("second run", 9, 3), True),
        (Opening("second run", 12, 2), True),
        (Opening("second run", 9, 4), True),
        (Opening("second run", 10, 3), False),
        (Opening("first run", 0, 0), False),
        (None, False),
    ],
    ids=["short", "an older term", "a deposed term", "whole", "the same run", "an older release"],
)
def test_disk_is_refused_if_a_later_run_begins_before_its_mark(opening, is_refused: bool) -> None:
    refusal = knowing(MARK).refusal_of(hello_of(opening))
    assert (refusal and refusal.lost_mark) == (MARK if is_refused else None)


def test_mark_concerns_only_its_own_disk() -> None:
    empty = Opening("second run", 0, 0)
    marks = knowing(MARK)
    marks.record(hello_of(None), MARK._replace(disk_id="another"))
    assert marks.refusal_of(hello_of(empty, "another")) is None


def test_lower_mark_of_a_restarted_node_does_not_replace_the_known_one() -> None:
    marks = knowing(MARK)
    marks.record(hello_of(None), CommitMark("disk", "second run", 2, 1))
    assert marks.mark_of("disk") == MARK


def test_marks_of_the_most_recently_heard_disks_are_kept() -> None:
    marks = knowing(MARK)
    for name in map(str, range(DISKS_MAX)):
        marks.record(hello_of(None), MARK)
        marks.record(hello_of(None, name), MARK._replace(disk_id=name))
    assert (marks.mark_of("disk"), marks.mark_of("0")) == (MARK, NO_MARK)


def test_node_accepts_only_a_claim_that_its_own_start_confirms(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    marks = begin_run(node)
    assert "n2 reports that it had the committed entry 10" in marks.describe_rollback("n2", MARK)
    assert marks.describe_rollback("n2", MARK._replace(raft_index=2, term=1)) is None
    assert marks.describe_rollback("n2", MARK._replace(run_id="second run")) is None
    assert marks.describe_rollback("n2", MARK._replace(disk_id="former")) is None


def test_mark_waits_for_the_entrys_fsync(node: RaftNode) -> None:
    node.follow(term=1, log=[1], commit=1)
    node.receive("n1", AppendEntries(1, 2, 2, 1, 1, [Entry(COMMAND, 2, 1)]))
    assert own_index(node) == 1
    node.flush()
    assert own_index(node) == 2


def test_mark_waits_for_the_fsync_of_the_term_that_committed_it(node: RaftNode) -> None:
    """After a power loss, the leader of term 2 could still replace the entry."""
    node.follow(term=1, log=[1])
    node.receive("n3", AppendEntries(3, 1, 1, 1, 1, []))
    assert (node.core.commit_index(), own_index(node)) == (1, 0)
    node.flush()
    assert own_index(node) == 1


@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(3, 1, 0, 3, 3, []),
        AppendEntries(3, 1, 0, 2, 1, [Entry(COMMAND, 3, 3)]),
        SnapshotOffer(3, 1, 3, 3, 100),
    ],
)
def test_restarted_node_keeps_its_committed_entries(node: RaftNode, message: Message) -> None:
    restarted_with_a_mark(node)
    with pytest.raises(CommitConflict):
        node.receive("n2", message)
    assert node.journal.last_index == 4


def test_entries_after_the_mark_are_replaced_from_the_mark_on(node: RaftNode) -> None:
    """A leader that goes back further may offer a snapshot, which would hide a conflict."""
    restarted_with_a_mark(node)
    node.receive("n2", AppendEntries(3, 1, 0, 4, 3, []))
    node.flush()
    assert [reply.next_index for _, reply in node.take(AppendReply)] == [4]
    node.receive("n2", AppendEntries(3, 2, 0, 3, 2, [Entry(COMMAND, 4, 3)]))
    assert node.journal.last_term == 3


@pytest.mark.parametrize("identity", [{}, {"cluster": "recovered"}, {"disk": "renewed"}])
def test_stored_marks_hold_only_for_their_cluster_and_disk(node: RaftNode, identity) -> None:
    marks = restarted_with_a_mark(node, **identity)
    found = marks.own.raft_index, marks.mark_of("other").raft_index
    assert found == ((0, 0) if identity else (3, 10))


def test_own_mark_is_dropped_if_the_log_has_another_entry_there(node: RaftNode) -> None:
    stored = begin_run(node)
    stored.own = MARK._replace(raft_index=2)
    node.follow(term=1, log=[1, 1])
    assert begin_run(node, stored.encode("c")).own.raft_index == 0
