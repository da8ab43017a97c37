"""Log replication and the commit rule: sections 5.3 and 5.4.2 of the Raft paper."""

from __future__ import annotations

from operator import itemgetter
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from cute_logger.replication.raft import applying
from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.following import Follower
from cute_logger.replication.raft.gate import Gate
from cute_logger.replication.raft.journal import RaftJournal
from cute_logger.replication.raft.leading import Replicator
from cute_logger.replication.raft.members import Config, Member, Members, encode_config
from cute_logger.replication.raft.messages import (
    Alive,
    AppendEntries,
    AppendReply,
    CommitNotice,
    Message,
    TimeoutNow,
    pack_entries,
)
from cute_logger.replication.raft.upstream import COMMAND, MEMBERS, NOOP, SyncObjAdapter
from cute_logger.storage.wal.wal import Entry, Wal
from support.mutations.log import all_is_durable
from support.raft_rules import PEERS, RaftNode, RecordingProposal, broken_by


def log_terms(node: RaftNode) -> list[int]:
    """Return the term of each entry in the node's log."""
    return [node.journal.term_at(index) for index in range(1, node.journal.last_index + 1)]


def test_leader_sends_heartbeats_on_election_and_while_idle(node: RaftNode) -> None:
    node.lead()
    assert sorted(peer for peer, _ in node.take(AppendEntries)) == PEERS
    node.wait(1.5 * node.core.timing.append_period_s)
    assert sorted(peer for peer, _ in node.take(AppendEntries)) == PEERS


def test_leader_responds_after_the_entry_is_applied(node: RaftNode) -> None:
    node.lead()
    proposal = RecordingProposal()
    index = node.core.propose(b"x", proposal)
    node.replicate_to("n1")
    assert node.core.match_index("n1") == index
    assert proposal.outcomes == []
    node.replicate_to("n2")
    assert node.machine.applied_index == index
    assert proposal.outcomes == ["applied"]


def test_new_leader_resets_next_index_and_match_index(node: RaftNode) -> None:
    term = node.lead()
    node.replicate_to("n1")
    node.follow(term + 1, log=[term, term + 1, term + 1])
    node.lead()
    first = dict(node.take(AppendEntries))["n1"]
    assert first.prev_index == 3, "nextIndex did not start at the end of the log"
    assert node.core.match_index("n1") == 0, "matchIndex did not start at 0"


def test_leader_sends_entries_from_next_index(node: RaftNode) -> None:
    term = node.lead()
    node.replicate_to(*PEERS)
    node.take(AppendEntries)
    for command in b"first", b"second":
        index = node.core.propose(command, RecordingProposal())
        node.core.tick()
        sent = node.take(AppendEntries)
        assert sorted(peer for peer, _ in sent) == PEERS, "expected one message to each follower"
        for _, message in sent:
            assert (message.prev_index, message.prev_term) == (index - 1, term)
            assert message.entries == pack_entries([Entry(COMMAND + command, index, term)])


def test_match_index_advances_to_what_the_follower_acknowledged(node: RaftNode) -> None:
    term = node.lead()
    index = node.core.propose(b"first", RecordingProposal())
    node.core.propose(b"second", RecordingProposal())
    node.flush()
    node.receive("n1", AppendReply(term, sequence=1, next_index=index + 1, success=True))
    assert node.core.match_index("n1") == index, "only the first command was acknowledged"


def test_leader_commits_what_a_majority_has(node: RaftNode) -> None:
    node.lead()
    index = node.core.propose(b"x", RecordingProposal())
    node.replicate_to("n1")
    assert node.core.commit_index() == 0, "committed with two of five nodes"
    node.replicate_to("n2")
    assert node.core.commit_index() == index, "did not commit with three of five nodes"


def test_leader_lowers_next_index_and_retries_after_a_rejection(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1])
    term = node.lead()
    first = dict(node.take(AppendEntries))["n1"]
    assert first.prev_index == 3
    node.receive("n1", AppendReply(term, first.sequence, next_index=2, success=False))
    assert [(peer, retry.prev_index) for peer, retry in node.take(AppendEntries)] == [("n1", 1)]


def test_nothing_of_a_leadership_outlives_its_term(node: RaftNode) -> None:
    term = node.lead()
    proposal = RecordingProposal()
    read_indexes: list[int | None] = []
    index = node.core.propose(b"x", proposal)
    node.replicate_to("n3")
    node.core.read_index(read_indexes.append)
    assert node.core.transfer_leadership("n4")
    node.follow(term + 1)
    assert proposal.outcomes == ["unknown"]
    assert read_indexes == [None]
    assert not node.core.is_transferring

    node.lead()
    assert node.core.match_index("n3") == 0
    node.replicate_to("n1", "n2")
    assert index in node.machine.indexes
    assert proposal.outcomes == ["unknown"]


@pytest.mark.parametrize(("prev_index", "prev_term"), [(3, 1), (2, 2)])
def test_append_entries_is_rejected_without_a_matching_previous_entry(
    node: RaftNode, prev_index: int, prev_term: int
) -> None:
    node.follow(term=1, log=[1, 1])
    node.take(AppendReply)
    entries = [Entry(COMMAND, prev_index + 1, 2)]
    node.receive("n2", AppendEntries(2, 1, 0, prev_index, prev_term, entries))
    node.flush()
    assert [reply.success for _, reply in node.take(AppendReply)] == [False], "expected a rejection"
    assert node.journal.last_index == 2


def test_conflicting_entry_is_deleted_with_all_that_follow(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1])
    node.follow(term=2, log=[1, 2], leader="n2")
    assert log_terms(node) == [1, 2]


def test_follower_appends_the_entries_that_it_lacks(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    node.follow(term=2, log=[1, 1, 2], leader="n2")
    assert log_terms(node) == [1, 1, 2]


def test_follower_acknowledges_entries_after_their_fsync(node: RaftNode) -> None:
    message = AppendEntries(
        term=1, sequence=7, commit_index=0, prev_index=0, prev_term=0, entries=[Entry(NOOP, 1, 1)]
    )
    node.receive("n1", message)
    assert node.take(AppendReply) == [], "acknowledged an entry before its fsync"
    node.flush()
    reply = AppendReply(term=1, sequence=7, next_index=2, success=True)
    assert node.take(AppendReply) == [("n1", reply)]


def test_follower_acknowledges_only_what_the_leader_has_compared(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1])
    node.take(AppendReply)
    node.follow(term=2, log=[1], leader="n2")
    ((_, reply),) = node.take(AppendReply)
    assert reply.success
    assert reply.next_index == 2


def test_apply_stops_at_the_durable_index(node: RaftNode) -> None:
    node.follow(term=1, log=[1])
    node.receive("n1", AppendEntries(1, 2, 2, 1, 1, [Entry(COMMAND + b"new", 2, 1)]))
    assert node.machine.indexes == [1]
    node.flush()
    assert node.machine.indexes == [1, 2]


def test_follower_has_caught_up_once_it_applies_an_entry_of_the_leaders_term(
    node: RaftNode,
) -> None:
    for commit, is_synced in ((1, False), (2, True)):
        node.follow(term=2, log=[1, 2], commit=commit)
        node.receive("n1", AppendEntries(2, 2, commit, 2, 2, []))
        assert node.core.synced == is_synced


def test_commit_index_never_decreases(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1], commit=2)
    node.follow(term=2, log=[1, 1], leader="n2", commit=1)
    assert node.core.commit_index() == 2, "adopted the new leader's lower commit index"


def test_restarted_node_learns_the_commit_index_and_applies_again(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1], commit=2)
    node.lose_power()
    assert node.core.commit_index() == 0, "without a checkpoint, nothing is known to be committed"
    node.follow(term=1, log=[1, 1, 1], commit=2)
    assert node.machine.indexes == [1, 2]


def test_committed_entries_are_applied_once_and_in_order(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1], commit=2)
    assert node.machine.indexes == [1, 2]
    node.follow(term=1, log=[1, 1, 1], commit=3)
    assert node.machine.indexes == [1, 2, 3]


def reply_term_is_ignored(patch: pytest.MonkeyPatch) -> None:
    original = RaftCore._on_append_reply

    def on_append_reply(self: RaftCore, node: Any, reply: AppendReply) -> None:
        original(self, node, msgspec.structs.replace(reply, term=self._raft.term))

    patch.setattr(RaftCore, "_on_append_reply", on_append_reply)


@broken_by(reply_term_is_ignored)
def test_append_reply_from_an_earlier_term_is_ignored(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    term = node.lead()
    node.flush()
    for peer in ("n1", "n2"):
        node.receive(peer, AppendReply(term - 1, 1, next_index=4, success=True))
    assert node.core.commit_index() == 0


def entry_of_any_term_commits(patch: pytest.MonkeyPatch) -> None:
    def get_entries(self: SyncObjAdapter, index: int, count: int) -> list[tuple[bytes, int, int]]:
        return [(b"", index, self.term)]

    patch.setattr(SyncObjAdapter, "_SyncObj__getEntries", get_entries)


@broken_by(entry_of_any_term_commits)
def test_entry_from_an_earlier_term_is_not_committed_by_counting_replicas(node: RaftNode) -> None:
    """Figure 8 of the Raft paper: another leader may overwrite entries that are on a majority."""
    node.follow(term=1, log=[1, 1])
    term = node.lead()
    node.flush()
    for peer in ("n1", "n2"):
        node.receive(peer, AppendReply(term, 1, next_index=3, success=True))
    assert node.core.commit_index() == 0, "committed without an entry of the current term"
    for peer in ("n1", "n2"):
        node.receive(peer, AppendReply(term, 1, next_index=4, success=True))
    assert node.core.commit_index() == 3, "the term's no-op commits all earlier entries"


def leader_counts_before_its_fsync(patch: pytest.MonkeyPatch) -> None:
    all_is_durable(patch)


@broken_by(leader_counts_before_its_fsync)
def test_leader_commits_only_after_its_own_fsync(node: RaftNode) -> None:
    term = node.lead()
    node.flush()
    index = node.core.propose(b"x", RecordingProposal())
    for peer in ("n1", "n2"):
        node.receive(peer, AppendReply(term, 1, index + 1, success=True))
    assert node.core.commit_index() < index, "committed before the leader's fsync"


def every_append_truncates(patch: pytest.MonkeyPatch) -> None:
    def append_new(self: Follower, node: object, entries: list[Entry]) -> None:
        if entries:
            if entries[0].index <= self._journal.last_index:
                self._journal.truncate(entries[0].index)
            self._journal.extend(entries)

    patch.setattr(Follower, "_append_new", append_new)


@broken_by(every_append_truncates)
def test_delayed_append_entries_does_not_truncate(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1])
    node.follow(term=1, log=[1, 1])
    assert node.journal.last_index == 3, "deleted an entry without a conflict"


@broken_by(every_append_truncates)
def test_committed_entry_is_never_overwritten(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1], commit=2)
    node.receive("n1", AppendEntries(1, 2, 2, 2, 1, []))
    with pytest.raises(BaseException, match="overwrite committed"):
        node.receive("n2", AppendEntries(2, 1, 2, 0, 0, [Entry(COMMAND + b"other", 1, 2)]))
    assert node.journal.term_at(1) == 1


@broken_by(every_append_truncates)
def test_bootstrap_entry_is_never_overwritten(node: RaftNode) -> None:
    """The entry is not known to be committed, as after a restart."""
    initial_members = Config.of(Member(name, name, 0, disk_id="") for name in ["n0", *PEERS])
    node.restart(Members("n0", "", initial_members))
    entries = [Entry(NOOP, 1, 1), Entry(MEMBERS + encode_config(initial_members), 2, 1)]
    node.receive("n1", AppendEntries(1, 1, 0, 0, 0, entries))
    with pytest.raises(BaseException, match="bootstrap entry"):
        node.receive("n2", AppendEntries(2, 1, 0, 0, 0, [Entry(NOOP, 1, 2)]))
    assert node.journal.term_at(1) == 1


def unverified_entries_commit(patch: pytest.MonkeyPatch) -> None:
    original = Follower.on_append_entries

    def on_append(self: Follower, node: Any, message: AppendEntries) -> None:
        original(self, node, message)
        self._raft.commit_index = max(
            self._raft.commit_index, min(message.commit_index, self._journal.last_index)
        )

    patch.setattr(Follower, "on_append_entries", on_append)


@broken_by(unverified_entries_commit)
def test_follower_commits_only_up_to_the_last_new_entry(node: RaftNode) -> None:
    """The log's tail is from another leader; the current one confirms only the first entry."""
    node.follow(term=1, log=[1, 1, 1])
    node.receive("n2", AppendEntries(2, 1, 3, 0, 0, [Entry(COMMAND + b"1", 1, 1)]))
    assert node.core.commit_index() == 1, "the leader has confirmed only entry 1"


def commit_notice_is_not_checked(patch: pytest.MonkeyPatch) -> None:
    def on_commit_notice(self: Follower, node: Any, notice: CommitNotice) -> bool:
        self._raft.commit_index = max(
            self._raft.commit_index, min(notice.commit_index, self._journal.last_index)
        )
        return True

    patch.setattr(Follower, "on_commit_notice", on_commit_notice)


@broken_by(commit_notice_is_not_checked)
def test_commit_notice_needs_a_matching_entry(node: RaftNode) -> None:
    """The new leader's commit index points into the old leader's tail,
    which has different entries."""
    node.follow(term=1, log=[1, 1, 1])
    node.receive("n2", AppendEntries(2, 1, 0, 0, 0, [Entry(COMMAND + b"1", 1, 1)]))
    node.receive("n2", CommitNotice(2, 3, 2))
    assert node.core.commit_index() < 3, "another entry is committed"
    node.receive("n2", CommitNotice(2, 1, 1))
    assert node.core.commit_index() == 1
    assert node.machine.indexes == [1]


@broken_by(commit_notice_is_not_checked)
def test_commit_notice_from_a_stale_leader_is_ignored(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    node.receive("n2", AppendEntries(2, 1, 0, 0, 0, []))
    node.receive("n1", CommitNotice(1, 2, 1))
    assert node.core.commit_index() == 0


def commit_notice_is_not_sent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replicator, "_notify_commit", lambda self, node, progress: None)


@broken_by(commit_notice_is_not_sent)
def test_idle_leader_sends_its_commit_index(node: RaftNode) -> None:
    """An idle leader sends its commit index well before the next heartbeat,
    and needs no response."""
    term = node.lead()
    node.flush()
    for peer in ("n1", "n2"):
        node.receive(peer, AppendReply(term, 1, node.journal.last_index + 1, success=True))
    assert node.core.commit_index() == node.journal.last_index
    node.wait(0.01)
    notices = node.take(CommitNotice)
    notice = CommitNotice(term, node.journal.last_index, term)
    assert sorted(notices, key=itemgetter(0)) == [(peer, notice) for peer in PEERS]


@broken_by(commit_notice_is_not_sent)
def test_only_followers_with_subscribers_get_the_commit_index_at_once(node: RaftNode) -> None:
    term = node.lead()
    node.flush()
    end = node.journal.last_index + 1
    node.receive("n1", AppendReply(term, 1, end, success=True, has_subscribers=True))
    assert node.take(CommitNotice) == [], "the entry is not committed yet"
    node.receive("n2", AppendReply(term, 1, end, success=True))
    assert [peer for peer, _ in node.take(CommitNotice)] == ["n1"]
    node.wait(0.01)
    assert sorted(peer for peer, _ in node.take(CommitNotice)) == ["n2", "n3", "n4"]


def only_committed_entries_match(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Follower, "_matching_index", lambda self: self._raft.commit_index)


@broken_by(only_committed_entries_match)
def test_rejection_keeps_next_index_above_acknowledged_entries(node: RaftNode) -> None:
    """A message was lost, and the next one conflicts with the tail of another leader's log."""
    node.follow(term=2, log=[1, 1, 2, 2], commit=1)
    node.receive("n2", AppendEntries(3, 1, 1, 2, 1, []))
    node.flush()
    assert node.take(AppendReply)[-1][1].next_index == 3
    node.receive("n2", AppendEntries(3, 3, 1, 4, 3, [Entry(COMMAND + b"new", 5, 3)]))
    node.flush()
    ((_, reply),) = node.take(AppendReply)
    assert not reply.success
    assert reply.next_index == 3


def stale_leader_gets_no_reply(patch: pytest.MonkeyPatch) -> None:
    original = Follower.on_append_entries

    def on_append(self: Follower, node: Any, message: AppendEntries) -> None:
        if message.term >= self._raft.term:
            original(self, node, message)

    patch.setattr(Follower, "on_append_entries", on_append)


@broken_by(stale_leader_gets_no_reply)
def test_stale_leader_is_rejected_with_the_newer_term(node: RaftNode) -> None:
    node.follow(term=3, log=[3])
    node.take(AppendReply)
    node.receive("n2", AppendEntries(2, 1, 0, 0, 0, [Entry(COMMAND + b"old", 1, 2)]))
    node.flush()
    replies = [(peer, reply.term, reply.success) for peer, reply in node.take(AppendReply)]
    assert replies == [("n2", 3, False)]


def truncation_keeps_the_durable_index(patch: pytest.MonkeyPatch) -> None:
    original = Wal.truncate

    def truncate(self: Wal, from_index: int) -> None:
        kept = self.durable_index, self._untouched_index
        original(self, from_index)
        self.durable_index, self._untouched_index = kept

    patch.setattr(Wal, "truncate", truncate)


@broken_by(truncation_keeps_the_durable_index)
def test_replacement_of_a_durable_entry_is_applied_after_its_own_fsync(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    node.receive("n2", AppendEntries(2, 1, 1, 0, 0, [Entry(COMMAND + b"other", 1, 2)]))
    assert node.machine.indexes == []
    node.flush()
    assert node.machine.indexes == [1]


def truncation_keeps_loaded_entries(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftJournal, "truncate", lambda self, index: self.wal.truncate(index))


@broken_by(truncation_keeps_loaded_entries)
def test_entries_loaded_before_a_truncation_are_discarded(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    before = node.journal.wal.load(1, 1 << 20)()
    generation = node.journal.generation
    node.follow(term=2, log=[2, 2], leader="n2")
    node.journal.wal._cache.evict(0, 3)
    assert node.journal.read(1, 1 << 20) is None
    node.journal.add_loaded(1, before, generation)
    assert node.journal.read(1, 1 << 20) is None


def keepalive_is_not_sent(patch: pytest.MonkeyPatch) -> None:
    original = Gate.post

    def post(self: Gate, peer: str, message: Message) -> bool:
        return isinstance(message, Alive) or original(self, peer, message)

    patch.setattr(Gate, "post", post)


@broken_by(keepalive_is_not_sent)
def test_follower_sends_a_keepalive_while_its_reply_waits_for_an_fsync(node: RaftNode) -> None:
    entry = Entry(COMMAND, 1, 1)
    node.receive("n1", AppendEntries(1, 1, 0, 0, 0, [entry]))
    kinds = {type(message) for _, message in node.sent}
    node.flush()
    assert node.take(AppendReply)
    assert AppendReply not in kinds
    assert Alive in kinds


def test_hung_disk_holds_one_reply_for_all_heartbeats(node: RaftNode) -> None:
    node.receive("n1", AppendEntries(1, 1, 0, 0, 0, [Entry(COMMAND, 1, 1)]))
    for sequence in range(2, 50):
        node.receive("n1", AppendEntries(1, sequence, 0, 1, 1, []))
    node.receive("n1", AppendEntries(1, 50, 0, 7, 1, []))
    assert not node.take(AppendReply)
    node.flush()
    replies = [(reply.sequence, reply.success) for _, reply in node.take(AppendReply)]
    assert replies == [(49, True), (50, False)]


def test_slow_entries_are_applied_over_several_iterations(node: RaftNode, monkeypatch) -> None:
    node.lead()
    node.replicate_to("n1")
    node.replicate_to("n2")
    indexes = [node.core.propose(b"x", RecordingProposal()) for _ in range(20)]
    applied = node.machine.indexes
    applied.clear()
    clock = SimpleNamespace(now=lambda: len(applied))  # each entry takes a second
    monkeypatch.setattr(applying, "clock", clock)
    node.replicate_to("n1")
    node.replicate_to("n2")
    assert 0 < len(applied) < len(indexes)
    while node.core.backlog:
        node.core.tick()
    assert applied == indexes


def test_transfer_waits_for_the_results_of_slow_entries(node: RaftNode, monkeypatch) -> None:
    node.lead()
    node.replicate_to("n1", "n2")
    proposal = RecordingProposal()
    for _ in range(20):
        node.core.propose(b"x", proposal)
    monkeypatch.setattr(applying, "APPLY_S", 0)
    assert node.core.transfer_leadership("n2", extra_s=600)
    node.replicate_to("n1", "n2")
    while not node.take(TimeoutNow):
        assert node.core.backlog
        node.core.tick()
    assert proposal.outcomes == ["applied"] * 20
