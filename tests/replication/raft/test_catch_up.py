"""A follower gets every entry despite lost messages, slow links, full disks and a trimmed log."""

from __future__ import annotations

import pytest

from cute_logger.replication.raft import leading
from cute_logger.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    CommitNotice,
    SnapshotOffer,
)
from cute_logger.replication.raft.snapshot_offers import SnapshotMark
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.storage.wal.wal import Entry
from support.raft_rules import PEERS, SOON_S, RaftNode
from support.raft_steps import (
    NAMES,
    acknowledge,
    config_of,
    keep_leading,
    keep_no_entries_in_memory,
    lead_until_idle,
    load_wanted_entries,
    propose,
    restart_with,
    take_entries,
)


def reject(node: RaftNode, peer: str, sequence: int, next_index: int) -> None:
    node.receive(peer, AppendReply(node.core.term(), sequence, next_index, success=False))


def test_unacknowledged_entries_are_resent_on_a_new_connection(node: RaftNode) -> None:
    lead_until_idle(node)
    lost = propose(node)
    node.core.on_disconnected("n1")
    node.sent.clear()
    unsent = propose(node)
    node.wait(0.01)
    assert take_entries(node, "n1") == []
    node.core.on_connected("n1")
    node.core.tick()
    assert take_entries(node, "n1") == lost + unsent


def test_rejections_of_all_messages_in_flight_cause_one_resend(node: RaftNode) -> None:
    lead_until_idle(node)
    indexes = propose(node) + propose(node) + propose(node)
    sequences = [message.sequence for peer, message in node.take(AppendEntries) if peer == "n4"]
    for sequence in sequences[1:]:
        reject(node, "n4", sequence, next_index=indexes[0])
    assert take_entries(node, "n4") == indexes


def test_entries_that_a_follower_has_lost_stop_counting_and_are_resent(node: RaftNode) -> None:
    lead_until_idle(node)
    (index,) = propose(node)
    acknowledge(node, "n1")
    node.sent.clear()
    reject(node, "n1", node.core.sent, next_index=index)
    assert take_entries(node, "n1") == [index]
    acknowledge(node, "n2")
    assert node.core.commit_index() < index


def test_rejection_after_a_lost_message_reports_no_lost_entries(
    node: RaftNode, caplog: pytest.LogCaptureFixture
) -> None:
    lead_until_idle(node)
    lost, _ = propose(node) + propose(node)
    reject(node, "n1", node.core.sent, next_index=lost)
    assert "lost acknowledged entries" not in caplog.text
    reject(node, "n1", node.core.sent, next_index=lost - 1)
    assert "lost acknowledged entries" in caplog.text


def test_rejection_acknowledges_nothing(node: RaftNode) -> None:
    """The follower's log is shorter, and its entries may be those of another leader."""
    node.follow(term=1, log=[1, 1, 1])
    node.lead()
    node.flush()
    reject(node, "n1", node.core.sent, next_index=3)
    assert node.core.match_index("n1") == 0


def test_late_replies_do_not_undo_an_acknowledgement(node: RaftNode) -> None:
    term = lead_until_idle(node)
    earlier = node.core.sent
    (index,) = propose(node)
    acknowledge(node, "n1")
    node.sent.clear()
    node.receive("n1", AppendReply(term, earlier, next_index=1, success=True))
    reject(node, "n1", earlier, next_index=1)
    assert node.core.match_index("n1") == index
    assert take_entries(node, "n1") == []


def test_acknowledgements_open_the_window_until_all_entries_are_sent(node: RaftNode) -> None:
    lead_until_idle(node)
    indexes = propose(node, count=5, size=leading.WINDOW_BYTES // 2)
    for expected in (indexes[:2], indexes[2:4], indexes[4:]):
        assert take_entries(node, "n1") == expected
        acknowledge(node, "n1", index=expected[-1])


def test_follower_with_a_full_window_still_gets_heartbeats(node: RaftNode) -> None:
    lead_until_idle(node)
    propose(node, count=2, size=leading.WINDOW_BYTES)
    node.sent.clear()
    keep_leading(node, SOON_S)
    heartbeats = [(peer, message.entries) for peer, message in node.take(AppendEntries)]
    assert sorted(heartbeats) == [(peer, []) for peer in PEERS]


def test_leader_sends_entries_once_they_are_loaded_from_disk(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_no_entries_in_memory(node, monkeypatch)
    node.follow(term=1, log=[1, 1])
    node.lead()
    node.flush()
    node.sent.clear()
    reject(node, "n1", node.core.sent, next_index=1)
    keep_leading(node, SOON_S)
    assert take_entries(node, "n1") == []
    load_wanted_entries(node)
    node.core.tick()
    assert take_entries(node, "n1") == [1, 2, 3]


def test_learner_gets_gathered_entries_without_waiting_for_a_heartbeat(node: RaftNode) -> None:
    restart_with(node, config_of(NAMES, learners=["n5"]))
    lead_until_idle(node)
    first = propose(node)
    assert take_entries(node, "n5") == first
    later = propose(node) + propose(node)
    assert take_entries(node, "n5") == []
    assert node.core.next_wake() <= node.monotonic() + leading.GATHER_S
    node.wait(1.1 * leading.GATHER_S)
    assert take_entries(node, "n5") == later
    assert node.core.next_wake() > node.monotonic()


def lag_until_paced(node: RaftNode) -> None:
    """Have n4 catch up at a window per second, until the leader stops sending to it."""
    lead_until_idle(node)
    node.core.set_catchup_rate(leading.WINDOW_BYTES)
    node.core.on_disconnected("n4")
    for _ in range(4):
        propose(node, size=leading.WINDOW_BYTES * 3 // 2)
        acknowledge(node, "n1", "n2")
    node.core.on_connected("n4")
    node.core.tick()
    assert take_entries(node, "n4") == [2]
    acknowledge(node, "n4", index=2)
    assert take_entries(node, "n4") == []


def test_paced_follower_catches_up_at_the_configured_rate(node: RaftNode) -> None:
    lag_until_paced(node)
    for expected in ([], [3], [], [], [4]):
        node.now += 0.45
        acknowledge(node, "n1", "n2")
        sent = take_entries(node, "n4")
        assert sent == expected
        if sent:
            acknowledge(node, "n4", index=sent[-1])


@pytest.mark.parametrize("cause", ["disconnected", "full", "hung", "transfer"])
def test_follower_is_not_paced_while_progress_depends_on_it(node: RaftNode, cause: str) -> None:
    lag_until_paced(node)
    node.core.set_catchup_rate(1)
    if cause == "disconnected":
        node.core.on_disconnected("n2")
    elif cause == "full":
        acknowledge(node, "n2", is_full=True)
    elif cause == "hung":
        keep_leading(node, SOON_S)
        keep_leading(node, SOON_S)
    else:
        node.core.transfer_leadership("n4")
    keep_leading(node, SOON_S)
    assert take_entries(node, "n4") == [3]


def test_entries_that_are_not_committed_are_never_paced(node: RaftNode) -> None:
    """Each follower would be paced because the others keep up, and nothing would commit."""
    lead_until_idle(node)
    node.core.set_catchup_rate(1)
    propose(node, size=leading.WINDOW_BYTES * 3 // 2)
    acknowledge(node, *PEERS)
    node.sent.clear()
    indexes = propose(node)
    assert take_entries(node, "n1") == indexes


def test_full_follower_acknowledges_only_the_entries_that_it_had_room_for(node: RaftNode) -> None:
    node.follow(term=1)
    node.core.set_disk_state(is_short=True, is_full=True, entry_room_bytes=1000)
    node.sent.clear()
    for size, next_index in ((1001, 1), (1000, 2)):
        node.receive("n1", AppendEntries(1, 1, 0, 0, 0, [Entry(COMMAND.ljust(size), 1, 1)]))
        node.flush()
        reply = AppendReply(1, 1, next_index, success=True, is_short=True, is_full=True)
        assert node.take(AppendReply) == [("n1", reply)]
        assert node.journal.last_index == next_index - 1


def test_entries_that_a_full_follower_dropped_are_resent_once_it_has_room(node: RaftNode) -> None:
    lead_until_idle(node)
    dropped = propose(node)
    node.sent.clear()
    acknowledge(node, "n4", index=1, is_short=True, is_full=True)
    keep_leading(node, SOON_S)
    assert take_entries(node, "n4") == []
    acknowledge(node, "n4", index=1)
    assert take_entries(node, "n4") == dropped


def test_full_followers_get_entries_while_no_majority_has_room(node: RaftNode) -> None:
    """Otherwise the deletion that makes room could never commit."""
    lead_until_idle(node)
    acknowledge(node, *PEERS, is_short=True, is_full=True)
    assert not node.core.majority_has_room()
    keep_leading(node, SOON_S)
    deletion = propose(node)
    assert take_entries(node, "n1") == deletion
    acknowledge(node, "n1", index=1, is_short=True, is_full=True)  # it dropped the entry
    assert take_entries(node, "n1") == [], "resent without a pause"
    keep_leading(node, SOON_S)
    assert take_entries(node, "n1") == deletion
    acknowledge(node, "n1", index=1)  # it dropped the entry again, and then got room
    assert take_entries(node, "n1") == deletion


def test_follower_behind_the_logs_start_gets_a_snapshot_and_then_entries(node: RaftNode) -> None:
    term = lead_until_idle(node)
    node.core.on_disconnected("n4")
    trimmed, kept = propose(node, count=2)
    acknowledge(node, "n1", "n2")
    node.journal.wal.forget_through(trimmed)
    node.core.on_connected("n4")
    keep_leading(node, SOON_S)
    snapshots = node.core.snapshots
    assert snapshots.take_request()
    assert not snapshots.take_request()
    assert node.take(SnapshotOffer) == []

    snapshots.offer(SnapshotMark(trimmed, term, size=100))
    keep_leading(node, SOON_S)
    sequences = [message.sequence for _, message in node.sent]
    ((peer, offer),) = node.take(SnapshotOffer)
    assert (peer, offer) == ("n4", SnapshotOffer(term, offer.sequence, trimmed, term, 100))
    assert sequences.count(offer.sequence) == 1, "its reply could not confirm a read"
    snapshots.withdraw()
    keep_leading(node, SOON_S)
    assert node.take(SnapshotOffer) == []

    acknowledge(node, "n4", index=trimmed)
    assert take_entries(node, "n4") == [kept]


def test_reply_to_a_snapshot_offer_causes_no_further_offer(node: RaftNode) -> None:
    """Otherwise offers and replies would alternate without a pause during the download."""
    term = lead_until_idle(node)
    node.core.on_disconnected("n4")
    trimmed, _ = propose(node, count=2)
    acknowledge(node, "n1", "n2")
    node.journal.wal.forget_through(trimmed)
    node.core.snapshots.offer(SnapshotMark(trimmed, term, size=100))
    node.core.on_connected("n4")
    keep_leading(node, SOON_S)
    *_, (_, offer) = node.take(SnapshotOffer)
    reject(node, "n4", offer.sequence, next_index=trimmed)
    assert node.take(SnapshotOffer) == []


def test_follower_that_first_connects_to_a_new_leader_needs_no_snapshot(node: RaftNode) -> None:
    """The follower has acknowledged nothing in this term, but may have the whole log."""
    node.follow(term=1, log=[1, 1], commit=2)
    node.journal.wal.forget_through(1)
    node.core.on_disconnected("n4")
    term = node.lead()
    node.flush()
    node.sent.clear()
    node.core.on_connected("n4")
    keep_leading(node, SOON_S)
    assert not node.core.snapshots.take_request()
    probe = dict(node.take(AppendEntries))["n4"]
    node.receive("n4", AppendReply(term, probe.sequence, next_index=3, success=False))
    assert take_entries(node, "n4") == [3]


def test_offered_snapshot_is_passed_on_but_not_acknowledged(node: RaftNode) -> None:
    node.follow(term=2, log=[1])
    node.sent.clear()
    snapshots = node.core.snapshots
    offer = SnapshotOffer(term=2, sequence=7, index=5, index_term=2, size=100)
    node.receive("n1", offer)
    assert node.take(AppendReply) == [("n1", AppendReply(2, 7, next_index=2, success=False))]
    assert not snapshots.is_log_sufficient
    snapshots.discard_received("n2")
    assert snapshots.take_received() == ("n1", offer)
    assert snapshots.take_received() is None

    node.receive("n1", offer)
    snapshots.discard_received("n1")
    snapshots.discard_received("n1")
    node.receive("n2", SnapshotOffer(term=1, sequence=7, index=5, index_term=1, size=100))
    assert snapshots.take_received() is None
    node.follow(term=2, log=[1, 2])
    assert snapshots.is_log_sufficient


def test_installed_snapshot_is_acknowledged_and_not_fetched_again(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1], commit=2)
    node.sent.clear()
    node.receive("n1", SnapshotOffer(term=1, sequence=7, index=2, index_term=1, size=100))
    assert node.take(AppendReply) == [("n1", AppendReply(1, 7, next_index=3, success=True))]
    assert node.core.snapshots.take_received() is None


def test_follower_skips_the_entries_that_its_snapshot_covers(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1], commit=2)
    node.journal.wal.forget_through(2)
    node.follow(term=2, log=[1, 1, 2], commit=3, leader="n2")
    assert node.machine.indexes == [1, 2, 3]


def test_commit_notice_outside_the_uncommitted_entries_changes_nothing(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1, 1], commit=3)
    node.journal.wal.forget_through(2)
    for index in (1, 2, 5):
        node.receive("n1", CommitNotice(1, index, 1))
        assert node.core.commit_index() == 3
    node.receive("n2", CommitNotice(1, 4, 1))
    node.receive("n1", CommitNotice(0, 4, 1))
    assert node.core.commit_index() == 3, "only the current leader commits"


def test_rejection_does_not_vouch_for_the_entries_of_an_earlier_leader(node: RaftNode) -> None:
    node.follow(term=1, log=[1, 1, 1], commit=1)
    node.sent.clear()
    node.receive("n2", AppendEntries(2, 7, 1, prev_index=3, prev_term=2, entries=[]))
    node.flush()
    assert node.take(AppendReply) == [("n2", AppendReply(2, 7, next_index=2, success=False))]
