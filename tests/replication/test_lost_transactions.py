"""The state machine reports each Kafka transaction that loses acknowledged writes, once."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cute_logger.replication.errors import Refused
from cute_logger.replication.levels import PREPARED_TRANSACTIONS
from cute_logger.replication.model.group_metadata import Committer, GroupMetadata, MemberRow
from cute_logger.replication.model.lost_transactions import LossReason, LostTransaction
from cute_logger.replication.state.commands import (
    AlterStream,
    DeleteStream,
    HoldBatch,
    HoldOffsets,
    PutGroup,
)
from cute_logger.replication.state.handlers import producers as producer_handlers
from cute_logger.replication.state.kafka import losses, open_transactions
from support.applied import lower
from support.group_feed import GroupFeed

from .test_open_transactions import TIMEOUT_MS, Till

PAIRS_MAX = 5


@pytest.fixture(autouse=True)
def few_pairs(monkeypatch: pytest.MonkeyPatch) -> None:
    lower(monkeypatch, "producer_streams_in_all", PAIRS_MAX)


def reports_of(till: Till) -> list[LostTransaction]:
    reports: list[LostTransaction] = []
    till.feed.machine.open_transactions.losses.on_loss = reports.append
    return reports


def time_out(till: Till) -> None:
    till.feed.now += TIMEOUT_MS
    till.feed()


def delete_topic(till: Till) -> None:
    till.feed(DeleteStream("t", 0))


def lower_size_limit(till: Till) -> None:
    till.feed(AlterStream("s", {"max.message.bytes": 1}, 0))


def compact(till: Till) -> None:
    till.feed(AlterStream("t", {"cleanup.policy": "compact"}, 0))


def evict(till: Till) -> None:
    for number in range(PAIRS_MAX):
        other = Till(till.feed, f"other-{number}")
        other.send(0)
        other.end()


def register_again(till: Till) -> None:
    Till(till.feed)


def refuse_write(till: Till) -> None:
    till.refuse(("s", 2))


def refuse_write_permanently(till: Till) -> None:
    till.refuse(("s", 2), is_final=True)


def take_over(till: Till) -> None:
    for generation, member in enumerate(("first", "second"), 1):
        members = {member: MemberRow(member, None, "client", "host", 1, 1, {})}
        till.feed(PutGroup("g", GroupMetadata(generation, members=members), None, 0))
        till.offset(1, Committer("first", None, 1))


def recover(till: Till) -> None:
    till.feed.machine.fork(till.feed.machine.applied_index + 1, 1, till.feed.now)


REASONS = {
    time_out: LossReason.TIMEOUT,
    delete_topic: LossReason.TOPIC_DELETED,
    lower_size_limit: LossReason.COMMIT_REFUSED,
    compact: LossReason.COMMIT_REFUSED,
    evict: LossReason.EVICTED,
    register_again: LossReason.FENCED,
    refuse_write: LossReason.WRITE_REFUSED,
    refuse_write_permanently: LossReason.WRITE_REFUSED,
    take_over: LossReason.TAKEOVER,
    recover: LossReason.RECOVERY,
}
SURVIVED = delete_topic, lower_size_limit, compact, evict
"""The causes that lose a transaction only below the level `PREPARED_TRANSACTIONS`."""


def test_every_reason_has_a_case() -> None:
    assert set(REASONS.values()) == set(LossReason)


@pytest.mark.parametrize("is_staged", [False, True])
@pytest.mark.parametrize("cause", REASONS)
def test_loss_is_reported_once(
    cause: Callable[[Till], None], is_staged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_staged:
        monkeypatch.setattr(open_transactions, "MEMORY_BYTES", 1)
    till = Till(GroupFeed(PREPARED_TRANSACTIONS - 1) if cause in SURVIVED else GroupFeed())
    reports = reports_of(till)
    assert till.send(0, b"apple", b"pear") is None
    keyless = till.feed.batch(b"fig", stream="t", keyless=1)
    assert till.feed(HoldBatch(till.holder, 0, keyless, 0)) is None
    cause(till)
    for _ in range(2):
        assert isinstance(till.end(), Refused)
    time_out(till)
    (report,) = reports
    assert (report.reason, report.transactional_id) == (REASONS[cause], "till")
    assert (report.records, report.streams) == ((None, None) if cause is recover else (3, "s, t"))


@pytest.mark.parametrize("cause", [register_again, refuse_write, refuse_write_permanently, recover])
def test_routine_drop_is_no_loss_if_the_producer_aborts(cause: Callable[[Till], None]) -> None:
    till = Till(GroupFeed())
    reports = reports_of(till)
    till.send(0)
    cause(till)
    till.end(commits=False)
    till.send(1)
    till.end()
    assert reports == []


def test_repeated_commit_and_empty_transaction_lose_nothing() -> None:
    till = Till(GroupFeed())
    reports = reports_of(till)
    till.send(0)
    till.end()
    successor = Till(till.feed)
    assert isinstance(till.end(), Refused)  # Flink repeats a checkpoint's commits when it restarts
    till.feed(HoldOffsets(successor.holder, [], 0))
    time_out(successor)
    assert isinstance(successor.end(), Refused)
    assert reports == []


def test_last_epoch_of_an_id_is_reported_as_fenced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer_handlers, "KAFKA_EPOCH_MAX", 0)
    till = Till(GroupFeed())
    reports = reports_of(till)
    till.send(0)
    assert Till(till.feed).holder[0] != till.holder[0]
    till.end()
    assert [report.reason for report in reports] == [LossReason.FENCED]


def test_eviction_below_level_9_is_reported_at_the_timeout() -> None:
    till = Till(GroupFeed(8))
    reports = reports_of(till)
    till.send(0)
    evict(till)
    time_out(till)
    assert [report.reason for report in reports] == [LossReason.EVICTED]


def test_deferred_reports_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses, "DEFERRED_MAX", 2)
    tills = [Till(GroupFeed())]
    reports = reports_of(tills[0])
    for count in 1, 2, 3:
        tills[-1].send(0, *[b"v"] * count)
        tills.append(Till(tills[0].feed))
    for till in tills:
        till.end()
    assert [report.records for report in reports] == [2, 3]
