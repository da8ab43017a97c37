"""A Kafka transaction whose writes are acknowledged can commit, whatever others do meanwhile."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cute_logger.replication.errors import RecordTooLarge, Throttled
from cute_logger.replication.state import producers
from cute_logger.replication.state.commands import (
    CreateStream,
    DeleteStream,
    HoldBatch,
    RegisterProducer,
)
from cute_logger.replication.state.kafka import open_transactions
from support.applied import lower
from support.group_feed import GroupFeed, saved

from .test_lost_transactions import (
    PAIRS_MAX,
    compact,
    delete_topic,
    evict,
    lower_size_limit,
    reports_of,
    time_out,
)
from .test_open_transactions import Till


@pytest.fixture(params=["in memory", "staged"])
def till(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Till:
    lower(monkeypatch, "producer_streams_in_all", PAIRS_MAX)
    if request.param == "staged":
        monkeypatch.setattr(open_transactions, "MEMORY_BYTES", 1)
    return Till(GroupFeed())


@pytest.mark.parametrize("change", [lower_size_limit, compact, delete_topic, evict])
def test_commit_succeeds_after_a_change(till: Till, change: Callable[[Till], None]) -> None:
    reports = reports_of(till)
    till.send(0, b"apple", b"pear")
    till.feed(HoldBatch(till.holder, 0, till.feed.batch(b"fig", stream="t", keyless=1), 0))
    till.offset(1)
    change(till)
    assert saved(till.feed.copy().machine) == saved(till.feed.machine)
    before = till.written
    assert till.send(0, b"apple", b"pear") is None, "a retry is still a duplicate"
    receipt = till.end()
    kept = {} if change is delete_topic else {"t": 1}
    assert {each.stream: each.count for each in receipt.appends} == {"s": 2} | kept
    assert (till.written, till.feed.committed("g", "t")) == (before + 2, kept.get("t"))
    assert (reports, till.feed.machine.open_transactions.size) == ([], 0)


def test_new_setting_applies_to_later_writes(till: Till) -> None:
    till.send(0, b"apple")
    lower_size_limit(till)
    assert isinstance(till.send(1, b"pear"), RecordTooLarge)


def test_recreated_topic_gets_no_earlier_write(till: Till) -> None:
    till.send(0, stream="t")
    till.feed(DeleteStream("t", 0), CreateStream("t", {}, 0))
    assert till.feed.machine.staging_streams == {}
    assert till.end().appends == []
    assert till.feed.machine.streams["t"].next_offset == 0


def test_new_name_waits_while_all_names_have_transactions(
    till: Till, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producers, "PRODUCERS_MAX", 2)
    other = Till(till.feed, "other")
    assert [till.send(0), other.send(0)] == [None, None]
    assert isinstance(Till(till.feed, "third").holder, Throttled)
    assert isinstance(till.feed(RegisterProducer(None, 0)), tuple)
    assert other.end().appends
    assert isinstance(Till(till.feed, "third").holder, tuple)
    assert other.holder[0] not in till.feed.machine.producers
    assert till.end().appends


def test_write_waits_while_transactions_hold_all_pairs(till: Till) -> None:
    others = [Till(till.feed, f"other-{number}") for number in range(PAIRS_MAX - 1)]
    assert [each.send(0) for each in (till, *others)] == [None] * PAIRS_MAX
    assert isinstance(till.send(0, stream="t"), Throttled)
    assert till.send(1) is None
    assert others[-1].end().appends
    assert till.send(0, stream="t") is None
    assert all(each.end().appends for each in (till, *others[:-1]))


def test_idle_producer_is_evicted_only_after_its_transaction(
    till: Till, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producers, "PRODUCER_IDLE_MS", 10)
    till.send(0)
    till.feed.now += 11
    Till(till.feed, "other")
    assert till.holder[0] in till.feed.machine.producers
    time_out(till)
    Till(till.feed, "third")
    assert till.holder[0] not in till.feed.machine.producers
