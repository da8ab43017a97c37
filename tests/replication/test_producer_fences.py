"""A name's fence outlasts its producer's receipts, however many other producers come and go."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from cute_logger.replication import levels
from cute_logger.replication.errors import ProducerExpired, ProducerFenced, TransactionEnded
from cute_logger.replication.state import producers, sections
from cute_logger.replication.state.commands import RaiseLevel, RegisterProducer
from cute_logger.replication.state.fences import FenceRows
from support.applied import lower
from support.group_feed import GroupFeed, saved

from .test_open_transactions import TIMEOUT_MS, Till

pytestmark = pytest.mark.quick_core

MOST = 4


@pytest.fixture(autouse=True)
def small_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producers, "PRODUCERS_MAX", MOST)
    lower(monkeypatch, "producer_streams_in_all", 2 * MOST)


def register(feed: GroupFeed, name: str | None, held: tuple[int, int] | None = None) -> Any:
    return feed(RegisterProducer(name, 0, held, transaction_ms=TIMEOUT_MS))


def append(feed: GroupFeed, holder: tuple[int, int], sequence: int = 0, stream: str = "s") -> Any:
    return feed.append(b"x", stream=stream, producer=(*holder, sequence))


def anonymous_producers(feed: GroupFeed) -> None:
    for _ in range(2 * MOST):
        assert append(feed, register(feed, None)).count == 1


def other_names(feed: GroupFeed) -> None:
    for _ in range(2 * MOST):
        register(feed, f"other-{feed.machine.applied_index}")


def many_pairs(feed: GroupFeed) -> None:
    for _ in range(2 * MOST):
        holder = register(feed, None)
        assert [append(feed, holder, stream=name).count for name in "st"] == [1, 1]


def quiet_week(feed: GroupFeed) -> None:
    feed.now += producers.PRODUCER_IDLE_MS + 1
    register(feed, None)


Churn = Callable[[GroupFeed], None]
EVICTING = [other_names, many_pairs, quiet_week]


def after(churn: Churn, feed: GroupFeed, *tills: Till) -> GroupFeed:
    """Apply `churn`, and continue with a copy that is restored from a checkpoint."""
    churn(feed)
    copy = feed.copy()
    assert saved(copy.machine) == saved(feed.machine)
    for till in tills:
        till.feed = copy
    return copy


@pytest.mark.parametrize("churn", EVICTING)
def test_replaced_native_producer_stays_fenced(churn: Churn) -> None:
    feed = GroupFeed()
    old, new = register(feed, "billing"), register(feed, "billing")
    append(feed, new)
    feed = after(churn, feed)
    assert isinstance(append(feed, old), ProducerFenced)
    assert isinstance(append(feed, new), ProducerExpired), "it may be a duplicate"
    newest = register(feed, "billing")
    assert (newest, append(feed, newest).duplicate) == ((new[0], 2), False)
    assert isinstance(append(feed, new, 1), ProducerFenced)


def test_anonymous_producers_evict_no_named_one_and_the_reverse() -> None:
    feed = GroupFeed()
    named = register(feed, "billing")
    append(feed, named)
    feed = after(anonymous_producers, feed)
    assert append(feed, named).duplicate
    anonymous = register(feed, None)
    feed = after(other_names, feed)
    assert append(feed, anonymous).count == 1


@pytest.mark.parametrize("churn", [anonymous_producers, *EVICTING])
def test_replaced_transactional_producer_stays_fenced_and_the_newest_continues(
    churn: Churn,
) -> None:
    old = Till(GroupFeed())
    new = Till(old.feed)
    assert (new.send(0), len(new.end().appends)) == (None, 1)
    feed = after(churn, old.feed, old, new)
    refused = old.send(0), old.offset(1), old.end(commits=False), register(feed, "till", old.holder)
    assert {type(each) for each in refused} == {ProducerFenced}
    assert new.end() is None, "a retry of its commit"
    assert (new.send(1), new.send(1), len(new.end().appends)) == (None, None, 1)


@pytest.mark.parametrize("churn", EVICTING)
def test_evicted_producer_renews_its_epoch_and_may_retry_that(churn: Churn) -> None:
    feed = GroupFeed()
    held = register(feed, "till")
    for _ in range(2):
        feed = after(churn, feed)
        assert register(feed, "till", held) == (held[0], 1)


def test_producer_with_an_open_transaction_keeps_its_receipts_beside_other_names() -> None:
    till = Till(GroupFeed())
    till.send(0)
    after(other_names, till.feed, till)
    assert (till.send(0), len(till.end().appends)) == (None, 1)


def test_open_transactions_do_not_evict_the_receipts_of_a_newer_producer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its retry would be stored twice."""
    lower(monkeypatch, "producer_streams_in_all", 3)
    feed = GroupFeed()
    *older, newest = (Till(feed, f"till-{number}") for number in range(3))
    assert [till.send(0) for till in older] == [None, None]
    anonymous = register(feed, None)
    append(feed, anonymous)
    assert newest.send(0) is None
    assert append(feed, anonymous).duplicate
    assert len(older[0].end().appends) == 1


def test_transaction_of_an_evicted_producer_is_lost_at_level_9() -> None:
    first = Till(GroupFeed(9))
    first.send(0)
    for number in range(MOST):
        assert Till(first.feed, f"other-{number}").send(0) is None
    assert isinstance(first.send(0), ProducerExpired), "it would be held twice"
    assert isinstance(first.end(), TransactionEnded)
    assert (first.end(commits=False), first.send(1), len(first.end().appends)) == (None, None, 1)


def test_former_id_stays_fenced_when_a_name_runs_out_of_epochs() -> None:
    feed = GroupFeed()
    producer_id, _ = register(feed, "billing")
    feed.machine.producers[producer_id].epoch = producers.KAFKA_EPOCH_MAX
    assert register(feed, "billing")[0] != producer_id
    assert not feed.machine.producers.is_misnamed(producer_id, "billing"), "it is fenced instead"
    refused = append(feed.copy(), (producer_id, producers.KAFKA_EPOCH_MAX))
    assert isinstance(refused, ProducerFenced)


def test_names_used_once_do_not_evict_the_fence_of_a_replaced_producer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lower(monkeypatch, "producer_names", 3)
    feed = GroupFeed()
    old, _ = register(feed, "billing"), register(feed, "billing")
    feed = after(other_names, after(other_names, feed))
    assert len(feed.machine.producers.fences) == 3
    assert isinstance(append(feed, old), ProducerFenced)
    for number in range(2 * MOST):
        assert [register(feed, f"reused-{number}")[1] for _ in range(2)] == [0, 1]
    assert len(feed.machine.producers.fences) == 3
    assert isinstance(append(feed, old), ProducerExpired)


def test_restore_keeps_a_fence_and_loses_its_transaction() -> None:
    old = Till(GroupFeed())
    new = Till(old.feed)
    feed = after(other_names, old.feed, old, new)
    feed.machine.fork(feed.machine.applied_index + 1, feed.term, feed.now)
    assert isinstance(old.send(0), ProducerFenced)
    assert isinstance(new.send(7), ProducerExpired), "its first writes may be in the old cluster"
    assert (new.end(commits=False), new.send(8), len(new.end().appends)) == (None, None, 1)


def test_replayed_batch_of_a_later_epoch_does_not_duplicate_the_producer() -> None:
    """A point-in-time restore appends a later backup's batches without their registrations."""
    feed = GroupFeed()
    producer_id, _ = register(feed, "billing")
    other_names(feed)
    batch = feed.batch(b"x", producer=(producer_id, 5, 0))
    feed.machine.writer.write(
        feed.machine.streams["s"], batch, feed.machine.applied_index, feed.term
    )
    assert feed.copy().machine.producers[producer_id].name == "billing"


def test_fences_begin_with_their_feature_level() -> None:
    feed = GroupFeed(levels.PRODUCER_FENCES - 1)
    forgotten = register(feed, "early")
    anonymous_producers(feed)
    old, _ = register(feed, "billing"), register(feed, "billing")
    found = map(sections.decode_section, saved(feed.machine))
    assert not any(isinstance(each, FenceRows) for each in found)
    feed(RaiseLevel(levels.PRODUCER_FENCES, feed.now))
    feed = after(quiet_week, after(anonymous_producers, feed))
    assert isinstance(append(feed, old), ProducerFenced)
    assert register(feed, "early")[0] != forgotten[0]
