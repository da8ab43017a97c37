"""Large Kafka transactions in the replicated state: staging streams,
their removal, and references."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.replication.api.open_transactions import OpenTransactions
from cute_logger.replication.engine.guards import Guard, Verdict
from cute_logger.replication.engine.matching import Matcher
from cute_logger.replication.errors import (
    DiskFull,
    InvalidRequest,
    LimitReached,
    Throttled,
    TransactionEnded,
)
from cute_logger.replication.state import disk_backlog
from cute_logger.replication.state import staging as staging_module
from cute_logger.replication.state.commands import (
    AlterStream,
    CompactStream,
    DeleteStream,
    EndTransaction,
    HoldBatch,
    Tick,
    TrimStream,
)
from cute_logger.replication.state.kafka import open_transactions
from cute_logger.replication.streams.compaction.materialization import build_run
from cute_logger.replication.streams.compaction.schedule import pass_for_stream
from cute_logger.storage.compaction.merge import MergedSegment
from support.applied import lower
from support.group_feed import GroupFeed, saved
from support.guards import ManualJobs, watch_of

from .test_open_transactions import LARGE, TIMEOUT_MS, Till

pytestmark = pytest.mark.quick_core

COUNT = len(LARGE)


@pytest.fixture
def till(monkeypatch: pytest.MonkeyPatch) -> Till:
    """A producer whose open transaction has three batches for `s` in a staging stream of two
    segments, and one batch for `t`."""
    monkeypatch.setattr(open_transactions, "MEMORY_BYTES", 3_000)
    monkeypatch.setattr(staging_module, "SEGMENT_BYTES_MAX", 5_000)
    made = Till(GroupFeed())
    assert made.send(0, stream="t") is None
    assert [made.send(number * COUNT, *LARGE) for number in range(3)] == [None] * 3
    return made


def settle(till: Till, number: int = 0) -> Any:
    stream = till.feed.machine.streams["s"]
    reference = stream.references[number]
    made = MergedSegment(
        reference.size_bytes, reference.end_offset - reference.base_offset, bytes(16), bytes(16)
    )
    return till.feed(CompactStream("s", stream.id, build_run(reference, made), 0, 0))


def test_only_the_largest_partition_leaves_memory(till: Till) -> None:
    machine = till.feed.machine
    assert [side.next_offset for side in machine.staging_streams.values()] == [3 * COUNT]
    assert [each.stream for each in machine.open_transactions.appends_of(till.holder[0])] == ["t"]
    assert (machine.open_transactions.size < 300, till.written, [*machine.streams]) == (
        True,
        0,
        ["s", "t"],
    )


def test_cached_read_stops_before_a_link(till: Till) -> None:
    till.feed.append(b"before")
    till.end()
    machine = till.feed.machine
    stream_id = machine.streams["s"].id
    assert [batch.count for batch in machine.cache.newest(stream_id, 0, 1 << 20)] == [1]
    assert machine.cache.newest(stream_id, 1, 1 << 20) is None


def test_commit_links_each_segment_of_the_staging_stream(till: Till) -> None:
    assert till.send(COUNT, *LARGE) is None, "a repeat"
    till.feed.append(b"before")
    assert [(each.stream, each.first_offset, each.count) for each in till.end().appends] == [
        ("t", 0, 1),
        ("s", 1, 3 * COUNT),
    ]
    assert till.feed.append(b"behind").first_offset == 1 + 3 * COUNT
    stream = till.feed.machine.streams["s"]
    assert [reference[:2] for reference in stream.references] == [(1, 81), (81, 121)]
    assert [row.base_offset for row in stream.segments] == [0, 1, 81, 121]
    assert stream.segments.size_bytes < 500 < 3 * 50 * COUNT < stream.size_bytes


def test_new_leader_commits_a_fully_staged_transaction(till: Till) -> None:
    other = Till(till.feed, "other")
    assert other.send(0, *2 * LARGE) is None
    assert [each.count for each in other.end(is_begun=False).appends] == [2 * COUNT]


@pytest.mark.parametrize("way", ["abort", "timeout", "fence", "refusal", "restore"])
def test_failed_transaction_leaves_no_staging_stream(till: Till, way: str) -> None:
    feed = till.feed
    (staging_id,) = feed.machine.staging_streams
    {
        "abort": lambda: till.end(commits=False),
        "timeout": lambda: feed(Tick(feed.now + TIMEOUT_MS)),
        "fence": lambda: Till(feed),
        "refusal": lambda: till.refuse(is_final=True),
        "restore": lambda: feed.machine.fork(feed.machine.applied_index + 1, 2, 0),
    }[way]()
    assert isinstance(till.end(), Exception)
    assert (feed.machine.staging_streams, staging_id in feed.machine.backlog.deleted) == ({}, True)


def test_commit_validates_staged_writes_again_at_level_9(till: Till) -> None:
    till.feed.machine.set_feature_level(9)
    keyless = till.feed.batch(b"v", keyless=1)
    assert till.feed(HoldBatch(till.holder, 3 * COUNT, keyless, 0)) is None
    till.feed(AlterStream("s", {"cleanup.policy": "compact"}, 0))
    assert isinstance(till.end(), InvalidRequest)
    assert isinstance(till.end(), TransactionEnded)
    assert (till.written, till.feed.machine.staging_streams) == (0, {})


def test_staging_stream_stays_until_its_last_link_is_materialized(till: Till) -> None:
    till.end()
    machine = till.feed.machine
    stream = machine.streams["s"]
    size = stream.size_bytes - 2 * 112
    assert [settle(till, 1), settle(till), settle(till)] == [False, True, True]
    assert (stream.references, stream.size_bytes, stream.segments.count) == ([], size, 3 * COUNT)
    machine.mark_compacted(stream.id, lambda run: run.base_offset == 0)
    assert machine.staging_streams
    machine.mark_compacted(stream.id, lambda run: True)
    assert not machine.staging_streams


def test_staging_stream_is_removed_with_its_last_linked_record(till: Till) -> None:
    till.end()
    deleted = till.feed.copy()
    till.feed(TrimStream("s", 3 * COUNT - 1, 0))
    assert (
        len(till.feed.machine.streams["s"].references),
        len(till.feed.machine.staging_streams),
    ) == (1, 1)
    till.feed(TrimStream("s", 3 * COUNT, 0))
    deleted(DeleteStream("s", 0))
    assert till.feed.machine.staging_streams == deleted.machine.staging_streams == {}


def test_compaction_ends_at_the_first_link(till: Till) -> None:
    """Otherwise a tombstone could be removed while a segment reference still
    hides its older value."""
    till.feed.append(b"before")
    till.end()
    till.feed(AlterStream("s", {"cleanup.policy": "compact"}, 0))
    stream = till.feed.machine.streams["s"]
    assert pass_for_stream(stream, 0).end_offset == 1
    settle(till)
    assert pass_for_stream(stream, 0).end_offset == 81


def test_a_condition_waits_for_a_commit_that_links_and_then_looks_at_the_files(till: Till) -> None:
    machine = till.feed.machine
    watch = watch_of(machine.streams["s"], b"absent")
    guard = Guard(till.feed.batch(b"v"), [watch], machine, knows_all=lambda: True)
    guard.join(Matcher(ManualJobs()))
    assert guard.check(iter([(1, EndTransaction(till.holder, True, False, 0))])) is Verdict.WAIT
    till.end()
    assert guard.check(iter(())) is Verdict.RECHECK


def test_checkpoint_has_staging_streams_and_links(till: Till) -> None:
    for step in (lambda: till.send(3 * COUNT), till.end):
        before = saved(till.feed.machine)
        till.feed = till.feed.copy()
        assert saved(till.feed.machine) == before
        assert not isinstance(step(), Exception)
    stream = till.feed.machine.streams["s"]
    assert (till.written, till.feed.copy().machine.streams["s"].references) == (
        121,
        stream.references,
    )


def test_staged_writes_count_toward_the_limit(till: Till, monkeypatch) -> None:
    lower(monkeypatch, "kafka_transaction", 9_000)
    assert isinstance(till.send(3 * COUNT, *LARGE), LimitReached)
    monkeypatch.setattr(open_transactions, "STAGING_RECORDS_MAX", 3 * COUNT)
    assert isinstance(till.send(3 * COUNT), LimitReached)


def test_leader_bounds_staging_streams_by_count_and_disk_space(
    till: Till, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, feed = OpenTransactions(None, None), till.feed
    disk = SimpleNamespace(room_bytes=1 << 20, capacity=SimpleNamespace(free_bytes=0))
    calls.attach(SimpleNamespace(machine=feed.machine, background=disk))
    more, another = feed.batch(b"v"), feed.batch(*2 * LARGE, stream="t")
    lower(monkeypatch, "kafka_sides", 1)
    assert calls._capacity_refusal(till.holder[0], more) is None
    assert isinstance(calls._capacity_refusal(till.holder[0], another), LimitReached)
    assert isinstance(calls._capacity_refusal(till.holder[0] + 1, another), Throttled)
    disk.room_bytes = 1_000
    assert isinstance(calls._capacity_refusal(till.holder[0], more), DiskFull)
    assert calls._capacity_refusal(till.holder[0], feed.batch(b"v", stream="t")) is None


def test_transactions_that_fill_the_memory_together_do_not_wait_for_each_other(
    till: Till, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None of them could commit before its last batch is accepted."""
    lower(monkeypatch, "kafka_transactions", 10_000)
    tills = [Till(till.feed, f"till {number}") for number in range(10)]
    assert [each.send(0, *LARGE) for each in tills] == [None] * 10
    assert [each.offset(1) for each in tills[-3:]] == [None] * 3
    assert till.feed.machine.open_transactions.size <= 10_000
    assert [each.end().appends[0].count for each in tills] == [COUNT] * 10


def test_one_transaction_proceeds_when_all_staging_streams_are_taken(
    till: Till, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, feed, other = OpenTransactions(None, None), till.feed, Till(till.feed, "other")
    calls.attach(SimpleNamespace(machine=feed.machine, background=SimpleNamespace(room_bytes=1e9)))
    assert other.send(0, *2 * LARGE) is None
    lower(monkeypatch, "kafka_sides", 2)
    another = feed.batch(*2 * LARGE, stream="t")
    assert calls._capacity_refusal(till.holder[0], another) is None
    assert isinstance(calls._capacity_refusal(other.holder[0], another), Throttled)
    other.end()
    assert isinstance(calls._capacity_refusal(till.holder[0], another), Throttled), "until settled"


def test_node_without_space_to_materialize_keeps_applying(till: Till, monkeypatch) -> None:
    """Otherwise the node would never apply the trim or deletion that frees space."""
    monkeypatch.setattr(disk_backlog, "COMPACTIONS_MAX", 2)
    till.end()
    assert [settle(till), settle(till)] == [True, True]
    assert till.feed.machine.ready()
