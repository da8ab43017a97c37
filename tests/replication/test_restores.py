"""A stream's restore in the state machine: hidden pieces, and one command that publishes them."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from cute_logger.replication.errors import InvalidRequest, StreamExists
from cute_logger.replication.model.group_metadata import ConsumerState, GroupMetadata, MemberRow
from cute_logger.replication.model.restores import (
    PartitionOutline,
    Piece,
    RestoreProgress,
    SavedBatch,
    SavedJob,
    SavedKey,
    SavedMarks,
    SavedPosition,
    SavedQueue,
    StreamOutline,
)
from cute_logger.replication.state.commands import (
    BeginRestore,
    CreateStream,
    DiscardRestore,
    PublishRestore,
    PutGroup,
    StagePiece,
)
from cute_logger.replication.state.handlers import restores as restore_handlers
from cute_logger.replication.state.restores import IDLE_MS
from cute_logger.storage.batches.record import Record, encode_records
from support.group_feed import GroupFeed, saved

OUTLINE = StreamOutline(
    "backup", {"max.message.bytes": 100}, [PartitionOutline(5, 8), PartitionOutline(0, 1)]
)
DIGEST = b"d" * 16


def batch(partition: int, base_offset: int, count: int) -> SavedBatch:
    body = encode_records([Record(b"x", timestamp=7)] * count)
    return SavedBatch(partition, base_offset, count, count, base_offset, 7, 0, body)


PIECES = [
    Piece([batch(0, 5, 2), batch(1, 0, 1)]),
    Piece([batch(0, 7, 1)]),
    Piece(keys=[SavedKey(0, "key", 5, 2, 7, DIGEST, 10)]),
    Piece(positions=[SavedPosition(0, "g", 6), SavedPosition(0, "workers", 5)]),
    Piece(queues=[SavedQueue(0, "workers", 8, [SavedJob(5), SavedJob(7)])]),
    Piece(marks=[SavedMarks(0, dismissed=[6])]),
]


class Feed(GroupFeed):
    """A state machine that restores the topic `r`."""

    def begin(self, run: str = "a", outline: StreamOutline = OUTLINE) -> Any:
        return self(BeginRestore("r", run, outline, self.now))

    def stage(self, sequence: int, piece: Piece, run: str = "a") -> Any:
        return self(StagePiece("r", run, sequence, piece, self.now))

    def stage_all(self, pieces: list[Piece] = PIECES, run: str = "a") -> None:
        for sequence, piece in enumerate(pieces):
            assert self.stage(sequence, piece, run) is None

    def publish(self, piece_count: int = len(PIECES), run: str = "a") -> Any:
        return self(PublishRestore("r", run, OUTLINE.source, piece_count, self.now))

    def assert_restored(self) -> None:
        streams = [self.machine.streams[name] for name in ("r", "r@1")]
        assert [(each.log_start_offset, each.next_offset) for each in streams] == [(5, 8), (0, 1)]
        assert (self.committed("g", "r"), self.committed("workers", "r")) == (6, 5)
        assert [*self.machine.groups.jobs.find("workers", "r").open] == [5, 7]
        assert self.machine.letter_marks["r"].state_of(6) == "dismissed"
        retry = self.append(b"x", b"x", stream="r", key="key", digest=DIGEST)
        assert (retry.duplicate, retry.first_offset) == (True, 5)
        assert not self.machine.restores.by_name

    def assert_nothing_is_left(self) -> None:
        assert not self.machine.restores.by_name
        assert not self.machine.staging.needed_ids()
        assert self.machine.key_total == Feed().machine.key_total


@pytest.fixture
def feed() -> Feed:
    feed = Feed()
    assert feed.begin() == RestoreProgress(False, [5, 0])
    return feed


def test_nothing_is_visible_before_the_publication(feed: Feed) -> None:
    feed.stage_all()
    assert [*feed.machine.streams] == ["s", "t"]
    assert "g" not in feed.machine.groups
    assert not feed.machine.groups.jobs.queue_keys()
    assert not feed.machine.letter_marks
    assert feed.publish()[1]
    feed.assert_restored()


def test_duplicates_change_nothing(feed: Feed) -> None:
    for sequence, piece in enumerate(PIECES):
        assert [feed.stage(sequence, piece), feed.stage(sequence, piece)] == [None, None]
        assert not feed.begin().is_published
    (info, is_new), (again, is_new_again) = feed.publish(), feed.publish()
    assert (again.id, is_new, is_new_again) == (info.id, True, False)
    assert feed.begin("b").is_published
    feed.assert_restored()


@pytest.mark.parametrize("staged", range(len(PIECES) + 1))
def test_snapshot_continues_the_restore(feed: Feed, staged: int) -> None:
    feed.stage_all(PIECES[:staged])
    copy = feed.copy()
    copy.machine.applied_index = feed.machine.applied_index
    for each in (feed, copy):
        each.stage_all()
        each.publish()
    assert saved(copy.machine) == saved(feed.machine)
    copy.copy().assert_restored()


def test_new_run_keeps_the_batches_and_ends_the_old_run(feed: Feed) -> None:
    feed.stage(0, PIECES[0])
    assert feed.begin("b") == RestoreProgress(False, [7, 1])
    assert "another restore of r has begun" in str(feed.stage(1, PIECES[1]))
    assert feed(DiscardRestore("r", "a", feed.now)) is None
    feed.stage_all(PIECES[1:], "b")
    assert isinstance(feed.publish(len(PIECES) - 1), InvalidRequest)
    feed.publish(len(PIECES) - 1, "b")
    feed.assert_restored()


def test_run_of_another_source_starts_over(feed: Feed) -> None:
    feed.stage_all()
    assert feed.begin("b", replace(OUTLINE, source="other")) == RestoreProgress(False, [5, 0])
    assert not feed.machine.staging.needed_ids()


@pytest.mark.parametrize("end", ["expiry", "discard", "fork"])
def test_ended_restore_leaves_nothing(feed: Feed, end: str) -> None:
    feed.now += IDLE_MS - 1
    feed.stage_all()
    feed.now += IDLE_MS - 1
    feed.append(b"x")
    assert feed.machine.staging.needed_ids()
    if end == "expiry":
        feed.now += 1
        feed.append(b"x")
    elif end == "discard":
        feed(DiscardRestore("r", "a", feed.now))
    else:
        feed.machine.fork(feed.machine.applied_index + 1, 2, feed.now)
    assert "no restore of r is in progress" in str(feed.publish())
    feed.assert_nothing_is_left()


def test_incomplete_restore_is_not_published(feed: Feed) -> None:
    feed.stage(0, PIECES[0])
    assert "up to offset 8, got 7" in str(feed.publish(1))
    feed.stage(1, PIECES[1])
    assert "expected 2, the number of pieces" in str(feed.publish(3))
    assert "expected piece 2, got 3" in str(feed.stage(3, PIECES[3]))
    assert "r" not in feed.machine.streams


@pytest.mark.parametrize(
    "piece",
    [
        Piece([batch(2, 0, 1)]),
        Piece([batch(0, 6, 1)]),
        Piece([batch(0, 5, 4)]),
        Piece([batch(0, 5, 1), batch(0, 5, 1)]),
        Piece([batch(0, 5, 1)], keys=[SavedKey(0, "key", 7, 2, 7, DIGEST, 10)]),
        Piece(queues=[SavedQueue(0, "workers", 9)]),
        Piece(queues=[SavedQueue(0, "workers", 8, [SavedJob(7), SavedJob(5)])]),
        Piece(queues=[SavedQueue(0, "workers", 8)] * 2),
    ],
)
def test_refused_piece_changes_nothing(feed: Feed, piece: Piece) -> None:
    assert isinstance(feed.stage(0, piece), InvalidRequest)
    feed.stage_all()
    feed.publish()
    feed.assert_restored()


def test_stream_that_got_records_meanwhile_stays(feed: Feed) -> None:
    feed.stage_all()
    feed(CreateStream("r", {"max.message.bytes": 100}, feed.now))
    feed.append(b"new", stream="r")
    assert isinstance(feed.publish(), StreamExists)
    assert feed.machine.streams["r"].next_offset == 1


@pytest.mark.parametrize(
    ("kind", "fields", "is_reading"),
    [
        ("consumer", {"protocols": {"range": b"\0\1r"}}, True),
        ("consumer", {"consumer": ConsumerState(topics=("r",))}, True),
        ("consumer", {"protocols": {"range": b"\0\2rs"}}, False),
        ("connect", {"protocols": {"default": b"\0\1r"}}, False),
    ],
)
def test_empty_stream_stays_for_a_kafka_consumer_without_a_commit(
    feed: Feed, kind: str, fields: dict[str, Any], is_reading: bool
) -> None:
    feed.stage_all()
    feed(CreateStream("r", {"max.message.bytes": 100}, feed.now))
    row = MemberRow("m", None, "client", "host", 1, 1, **{"protocols": {}} | fields)
    feed(PutGroup("g", GroupMetadata(1, kind, members={"m": row}), None, feed.now))
    assert isinstance(feed.publish(), StreamExists) == is_reading
    feed(PutGroup("g", GroupMetadata(2, kind), None, feed.now))
    feed.publish()
    feed.assert_restored()


def test_large_partition_is_staged_in_several_streams(
    feed: Feed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore_handlers, "STAGING_BYTES_MAX", 1)
    feed.stage_all()
    feed.publish()
    references = feed.machine.streams["r"].references
    assert [(each.base_offset, each.end_offset) for each in references] == [(5, 7), (7, 8)]
    assert len({each.staging_id for each in references}) == 2
    feed.assert_restored()
