"""A producer's retry is never appended twice, however its table is packed, evicted or restored."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication import levels
from cute_logger.replication.errors import (
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    Refused,
)
from cute_logger.replication.state import producers
from cute_logger.replication.state.commands import (
    CreateStream,
    DeleteStream,
    MarkTransaction,
    RegisterProducer,
)
from cute_logger.replication.state.producers import (
    IMPLICIT_ID_LEAD,
    PRODUCER_IDLE_MS,
    WINDOW_BATCHES,
    ProducerRow,
)
from support.applied import lower
from support.group_feed import GroupFeed

from .test_kafka_state import register, send

pytestmark = pytest.mark.quick_core

Holder = tuple[int, int]


@pytest.fixture
def feed() -> GroupFeed:
    return GroupFeed()


def append(feed: GroupFeed, holder: Holder, sequence: int, stream: str = "s") -> Any:
    return feed.append(b"%d" % sequence, stream=stream, producer=(*holder, sequence))


def evict_after(feed: GroupFeed, idle_ms: int) -> None:
    feed.now += idle_ms
    feed(RegisterProducer(None, feed.now))


@pytest.mark.parametrize("unpacked_max", [0, 100], ids=["packed", "unpacked"])
def test_every_batch_of_the_window_is_a_duplicate_also_after_a_restart(
    feed: GroupFeed, monkeypatch: pytest.MonkeyPatch, unpacked_max: int
) -> None:
    monkeypatch.setattr(producers, "UNPACKED_PAIRS_MAX", unpacked_max)
    holder = register(feed)
    for sequence in range(WINDOW_BATCHES + 1):
        assert append(feed, holder, sequence).first_offset == sequence
    for replica in (feed, feed.copy()):
        assert isinstance(append(replica, holder, 0), OutOfOrderSequence)
        for sequence in range(1, WINDOW_BATCHES + 1):
            retry = append(replica, holder, sequence)
            assert (retry.duplicate, retry.first_offset) == (True, sequence)


def test_checkpoint_in_several_sections_has_each_producer_once(feed: GroupFeed) -> None:
    ids = [register(feed)[0] for _ in range(3)]
    sections = producers.producer_rows(feed.machine.producers.dump(), size=2)
    assert [[row.id for row in rows] for rows in sections] == [ids[:2], ids[2:]]


def test_restored_producer_starts_anew_in_a_later_epoch_or_stream(feed: GroupFeed) -> None:
    holder = register(feed, "billing")
    for stream in ("s", "t"):
        append(feed, holder, 0, stream)
    feed = feed.copy()
    feed(DeleteStream("t", 0), CreateStream("t", {}, 0))
    assert not append(feed, holder, 0, "t").duplicate
    successor = register(feed, "billing")
    assert append(feed, successor, 0).first_offset == 1
    assert isinstance(append(feed, holder, 1), ProducerFenced)


def test_each_append_keeps_a_producer_from_expiring(feed: GroupFeed) -> None:
    active, idle = register(feed), register(feed)
    append(feed, idle, 0)
    feed.now += 1
    append(feed, active, 0)
    evict_after(feed, PRODUCER_IDLE_MS)
    assert append(feed, active, 0).duplicate
    assert isinstance(append(feed, idle, 0), ProducerExpired)
    assert feed(DeleteStream("s", 0)) is None, "the stream still lists the evicted producer"


@pytest.mark.parametrize("use", ["new epoch", "transaction"])
def test_other_uses_keep_a_producer_from_expiring(feed: GroupFeed, use: str) -> None:
    holder = register(feed, "billing")
    feed.now += 1
    if use == "new epoch":
        holder = register(feed, "billing")
    else:
        feed(MarkTransaction(holder, True, 0))
    evict_after(feed, PRODUCER_IDLE_MS)
    assert append(feed, holder, 0).count == 1


def test_full_table_evicts_the_producer_that_was_used_least_recently(
    feed: GroupFeed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producers, "PRODUCERS_MAX", 2)
    first, second = register(feed), register(feed)
    append(feed, second, 0)
    append(feed, first, 0)
    register(feed)
    assert append(feed, first, 0).duplicate
    assert isinstance(append(feed, second, 0), ProducerExpired)


def test_only_existing_receipts_count_toward_the_limit_of_all_producers(
    feed: GroupFeed, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower(monkeypatch, "producer_streams_in_all", 2)
    oldest = register(feed)
    append(feed, oldest, 0)
    for _ in range(3):
        holder = register(feed, "billing")
        append(feed, holder, 0, "t")
    feed(DeleteStream("t", 0), CreateStream("t", {}, 0))
    for sequence in range(2):
        append(feed, holder, sequence, "t")
    assert append(feed, oldest, 0).duplicate
    append(feed, holder, 0, "s")
    assert isinstance(append(feed, oldest, 0), ProducerExpired)


def test_producer_at_its_limit_of_streams_continues_in_those_that_it_has(
    feed: GroupFeed, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower(monkeypatch, "producer_streams", 1)
    holder = register(feed)
    append(feed, holder, 0)
    assert isinstance(append(feed, holder, 0, "t"), ProducerExpired)
    assert append(feed, holder, 0).duplicate
    assert append(feed, holder, 1).first_offset == 1


@pytest.mark.parametrize("name", [None, "billing"])
@pytest.mark.parametrize("level", [levels.KAFKA, levels.NEWEST_LEVEL])
def test_first_batch_of_an_evicted_producer_is_not_taken_for_a_new_one(
    name: str | None, level: int
) -> None:
    feed = GroupFeed(level)
    holder = register(feed, name)
    append(feed, holder, 0)
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    assert isinstance(append(feed, holder, 0), ProducerExpired)


def test_producer_that_chooses_its_id_starts_at_zero_and_keeps_that_id(feed: GroupFeed) -> None:
    chosen = (register(feed)[0] + 1, 0)
    assert isinstance(append(feed, chosen, 1), ProducerExpired), "it overtook its first batch"
    assert append(feed, chosen, 0).first_offset == 0
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    assert isinstance(append(feed, chosen, 0), ProducerExpired)
    assert register(feed) != chosen


@pytest.mark.parametrize("lead", [IMPLICIT_ID_LEAD - 1, IMPLICIT_ID_LEAD])
def test_id_that_is_chosen_far_ahead_is_not_new_again_after_its_eviction(
    feed: GroupFeed, lead: int
) -> None:
    chosen = (register(feed)[0] + 1 + lead, 0)
    first = append(feed, chosen, 0)
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    retry = append(feed, chosen, 0)
    assert isinstance(first, Refused) != isinstance(retry, Refused), "expected exactly one append"


def test_kafka_producer_may_skip_only_batches_from_before_a_restore(feed: GroupFeed) -> None:
    holder = register(feed, is_kafka=True)
    send(feed, (*holder, 0))
    feed.machine.fork(feed.machine.applied_index + 1, 2, 0)
    assert send(feed, (*holder, 5)).first_offset == 1
    assert isinstance(send(feed, (*holder, 7)), OutOfOrderSequence)
    late_start = 2**31 - 9  # by the wraparound, this is before 0
    assert send(feed, (*holder, late_start), stream="t").first_offset == 0


def test_evicted_name_is_resumed_only_by_its_newest_epoch(feed: GroupFeed) -> None:
    old, new = register(feed, "billing"), register(feed, "billing")
    append(feed, new, 0)
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    table = feed.machine.producers
    table.resume(old, feed.machine.log_time)
    assert isinstance(append(feed, new, 0), ProducerExpired)
    assert list(table.names()) == []
    table.resume(new, feed.machine.log_time + 1)
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    assert list(table.names()) == [("billing", new[0])]


def test_evicted_kafka_producer_continues_with_a_batch_or_a_transaction(feed: GroupFeed) -> None:
    sender, transactor = (register(feed, name, is_kafka=True) for name in ("first", "second"))
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    assert send(feed, (*sender, 7)).first_offset == 0
    assert send(feed, (*sender, 7)).duplicate
    assert feed(MarkTransaction(transactor, True, 0)) is None


def test_evicted_anonymous_kafka_producer_may_begin_its_next_epoch(feed: GroupFeed) -> None:
    producer, epoch = register(feed, is_kafka=True)
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    assert send(feed, (producer, epoch + 1, 0)).first_offset == 0


def test_transaction_of_a_former_id_is_dropped_with_its_receipts(feed: GroupFeed) -> None:
    table = feed.machine.producers
    lost: list[int] = []
    table.on_receipts_lost = lost.append
    former, _ = register(feed, "billing")
    table.register("billing", feed.machine.log_time, epoch_max=0)
    assert lost == [former]


def test_name_from_before_cluster_specific_ids_still_fences_its_holder(feed: GroupFeed) -> None:
    old = register(feed, "billing")
    assert register(feed, "billing", is_kafka=True) == (old[0], old[1] + 1)


def test_native_producer_fences_the_kafka_holder_of_its_name() -> None:
    """At this feature level a former id leaves no fence, so the name must keep its id."""
    feed = GroupFeed(levels.KAFKA_PRODUCER_IDS)
    old = register(feed, "billing", is_kafka=True)
    send(feed, (*old, 0))
    register(feed, "billing")
    assert isinstance(send(feed, (*old, 0)), ProducerFenced)


def test_id_belongs_to_its_name_also_after_an_eviction(feed: GroupFeed) -> None:
    table = feed.machine.producers
    named, _ = register(feed, "billing")
    anonymous, _ = register(feed)
    assert table.is_misnamed(anonymous, "billing")
    for idle_ms in (0, PRODUCER_IDLE_MS + 1):
        evict_after(feed, idle_ms)
        assert table.is_misnamed(named, "another")
        assert not table.is_misnamed(named, "billing")
    assert not table.is_misnamed(anonymous, "billing"), "nothing is known about it any more"


def test_checkpoint_cannot_give_an_id_or_a_name_to_two_producers(feed: GroupFeed) -> None:
    table = feed.machine.producers
    taken, _ = register(feed, "billing")
    assert not table.load(ProducerRow(taken, 0, None, 0, []))
    assert not table.load(ProducerRow(taken + 1, 0, "billing", 0, []))


@pytest.mark.parametrize("level", [levels.KAFKA, levels.KAFKA_PRODUCER_IDS])
def test_kafkas_rules_change_exactly_at_their_feature_level(
    monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    """Nodes of different builds must accept the same batches."""
    feed = GroupFeed(level)
    holder = register(feed)
    assert send(feed, (*holder, 0)).count == 1
    feed(DeleteStream("s", 0), CreateStream("s", {}, 0))
    in_recreated_stream = send(feed, (*holder, 1))
    of_unknown_producer = send(feed, (2**40, 0, 9))
    assert send(feed, (2**41, 1, 0)).count == 1
    in_its_next_stream = send(feed, (2**41, 1, 9), stream="t")
    limited = register(feed)
    lower(monkeypatch, "producer_streams", 1)
    assert send(feed, (*limited, 0)).count == 1
    beyond_the_limit = send(feed, (*limited, 0), stream="t")

    is_earlier = level < levels.KAFKA_PRODUCER_IDS
    for result in (in_recreated_stream, of_unknown_producer, in_its_next_stream, beyond_the_limit):
        assert isinstance(result, Refused) == is_earlier
    assert (limited[0] > 2**41) == is_earlier


@pytest.mark.parametrize(("level", "kept"), [(levels.KAFKA, 2), (levels.HIGHER_LIMITS, 1)])
def test_limit_of_all_receipts_begins_at_its_feature_level(
    monkeypatch: pytest.MonkeyPatch, level: int, kept: int
) -> None:
    lower(monkeypatch, "producer_streams_in_all", 1)
    feed = GroupFeed(level)
    for _ in range(2):
        append(feed, register(feed), 0)
    assert len(feed.machine.producers) == kept


@pytest.mark.parametrize(
    ("level", "kept"),
    [(levels.GRADUAL_PRODUCER_EXPIRY - 1, 1), (levels.GRADUAL_PRODUCER_EXPIRY, 2)],
)
def test_gradual_expiry_begins_at_its_feature_level(
    monkeypatch: pytest.MonkeyPatch, level: int, kept: int
) -> None:
    monkeypatch.setattr(producers, "EXPIRY_STEP", 2)
    feed = GroupFeed(level)
    for _ in range(3):
        register(feed)
    evict_after(feed, PRODUCER_IDLE_MS + 1)
    assert len(feed.machine.producers) == kept
