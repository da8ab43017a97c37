"""Committed entries reach the state machine once and in order, and only then does a node serve."""

from __future__ import annotations

import pytest

from cute_logger.replication.raft import applying, journal
from cute_logger.replication.raft.messages import AppendEntries, CommitNotice
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.wal.wal import Entry
from support.raft_rules import RaftNode
from support.raft_steps import (
    config_entry,
    config_of,
    keep_no_entries_in_memory,
    load_wanted_entries,
    restart_with,
)


def test_apply_pauses_while_the_state_machine_is_not_ready(node: RaftNode) -> None:
    node.machine.ready = lambda: False
    node.follow(term=1, log=[1, 1], commit=2)
    assert node.machine.indexes == []
    assert not node.core.backlog, "the engine would spin until the disk catches up"
    node.machine.ready = lambda: True
    node.core.tick()
    assert node.machine.indexes == [1, 2]


def test_large_entries_are_applied_over_several_iterations(node: RaftNode) -> None:
    payload = COMMAND.ljust(applying.APPLY_BYTES)
    entries = [Entry(payload, index, 1) for index in (1, 2, 3)]
    node.receive("n1", AppendEntries(1, 1, 3, 0, 0, entries))
    node.flush()
    assert node.machine.indexes == [1]
    for expected in ([1, 2], [1, 2, 3]):
        assert node.core.backlog
        node.core.tick()
        assert node.machine.indexes == expected
    assert not node.core.backlog
    assert node.core.applied_bytes == 3 * len(payload)


def test_entries_from_disk_are_applied_only_up_to_the_commit_index(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_no_entries_in_memory(node, monkeypatch)
    node.follow(term=1, log=[1, 1, 1, 1])
    node.receive("n1", CommitNotice(1, 1, 1))
    assert node.machine.indexes == []
    load_wanted_entries(node)
    for commit in (1, 3, 4):
        node.receive("n1", CommitNotice(1, commit, 1))
        assert node.machine.indexes == list(range(1, commit + 1))


def test_entries_that_are_loaded_one_by_one_are_applied_in_order(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_no_entries_in_memory(node, monkeypatch)
    node.follow(term=1, log=[1, 1, 1], commit=2)
    for commit in (2, 2, 3, 3):
        load_wanted_entries(node, bytes_max=1)
        node.receive("n1", CommitNotice(1, commit, 1))
    assert node.machine.indexes == [1, 2, 3]


def test_unused_loads_make_room_for_new_ones(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_no_entries_in_memory(node, monkeypatch)
    last = journal.LOADED_CHUNKS_MAX + 1
    node.follow(term=1, log=[1] * last)
    for start in range(1, last + 1):
        assert node.journal.read(start, 1) is None
        load_wanted_entries(node, bytes_max=1)
    assert [entry.index for entry in node.journal.read(last, 1)] == [last]
    assert node.journal.read(1, 1) is None


def test_loaded_entry_is_not_applied_after_it_was_replaced(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_no_entries_in_memory(node, monkeypatch)
    applied_terms = []
    node.machine.apply = lambda index, term, command: applied_terms.append(term)
    node.follow(term=1, log=[1, 1], commit=1)
    load_wanted_entries(node)
    node.core.tick()
    node.follow(term=2, log=[1, 2], leader="n2")
    node.receive("n2", CommitNotice(2, 2, 2))
    load_wanted_entries(node)
    node.core.tick()
    assert applied_terms == [1, 2]


def test_load_that_finds_no_entries_is_repeated(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_no_entries_in_memory(node, monkeypatch)
    node.follow(term=1, log=[1], commit=1)
    node.journal.add_loaded(node.journal.wanted.pop(), [], node.journal.generation)
    node.core.tick()
    assert node.journal.wanted == {1}


def test_state_machine_gets_a_config_once_it_is_committed(node: RaftNode) -> None:
    applied = []
    node.machine.apply_membership = lambda index, config: applied.append((index, config))
    config = config_of().without("n4")
    node.receive("n1", AppendEntries(1, 1, 0, 0, 0, [config_entry(config, 1, 1)]))
    node.flush()
    node.core.members.is_leaderless = True
    assert applied == []
    assert node.core.members.may_be_member("n4")
    node.receive("n1", CommitNotice(1, 1, 1))
    assert applied == [(1, config)]
    assert not node.core.members.may_be_member("n4")


def test_new_leader_serves_once_its_first_entry_is_applied(node: RaftNode) -> None:
    node.lead()
    node.replicate_to("n1")
    assert not node.core.synced
    node.replicate_to("n2")
    assert node.core.synced


def test_follower_serves_only_after_it_has_applied_the_leaders_commit_index(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1], commit=1)
    node.receive("n1", AppendEntries(1, 2, 2, 2, 1, []))
    assert not node.core.synced
    node.receive("n1", AppendEntries(1, 3, 2, 2, 1, []))
    assert node.core.synced


def test_outdated_node_serves_again_once_it_has_applied_the_given_index(node: RaftNode) -> None:
    def is_synced_at(commit: int) -> bool:
        for _ in range(2):  # the second message finds the entries applied
            node.follow(term=1, log=[1, 1, 1], commit=commit)
        return node.core.synced

    assert is_synced_at(1)
    node.core.serve_from(1)
    assert node.core.synced
    node.core.serve_from(3)
    assert not node.core.synced
    assert not is_synced_at(2)
    assert is_synced_at(3)


def serve_first_of(node: RaftNode, log: list[int]) -> None:
    node.follow(term=1, log=log, commit=1)
    node.follow(term=1, log=log, commit=1)
    assert node.core.synced


def test_commit_index_of_a_new_leader_is_applied_once_its_term_is_durable(node: RaftNode) -> None:
    """After a power loss, the previous leader could otherwise make this node serve less."""
    serve_first_of(node, log=[1, 1])
    node.receive("n2", AppendEntries(2, 1, 2, 2, 1, []))
    assert node.machine.indexes == [1]
    assert not node.core.has_work()
    node.flush()
    assert node.machine.indexes == [1, 2]


def test_new_term_does_not_delay_entries_that_were_committed_before(node: RaftNode) -> None:
    serve_first_of(node, log=[1, 1, 1, 1])
    node.core.receive("n1", AppendEntries(1, 2, 2, 4, 1, []))
    node.core.receive("n2", AppendEntries(2, 1, 3, 4, 1, []))
    node.receive("n3", AppendEntries(3, 1, 4, 4, 1, []))
    assert node.machine.indexes == [1, 2]


def test_sole_voter_applies_its_log_while_its_term_is_flushed(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1])
    restart_with(node, config_of(["n0"]))
    node.wait(0.01)
    assert node.machine.indexes == [1, 2]


def test_fsync_that_began_before_the_new_term_does_not_resume_apply(node: RaftNode) -> None:
    serve_first_of(node, log=[1, 1])
    wal = node.journal.wal
    wal.vouch()
    earlier = wal.begin_flush()
    node.receive("n2", AppendEntries(2, 1, 2, 2, 1, []))
    earlier.run()
    wal.end_flush(earlier)
    node.core.on_durable()
    node.core.tick()
    assert node.machine.indexes == [1]
