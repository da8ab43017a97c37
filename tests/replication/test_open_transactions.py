"""Kafka transactions in the replicated state: writes are buffered, and appended on commit."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication import levels
from cute_logger.replication.api.limits import limit_usage
from cute_logger.replication.errors import (
    LimitReached,
    OutOfOrderSequence,
    ProducerExpired,
    ProducerFenced,
    StaleMember,
    Throttled,
    TransactionEnded,
)
from cute_logger.replication.model.group_metadata import Committer, GroupMetadata, MemberRow
from cute_logger.replication.state.commands import (
    CommitOffset,
    CreateStream,
    DeleteStream,
    EndTransaction,
    HoldBatch,
    HoldOffsets,
    PutGroup,
    RefuseParts,
    RegisterProducer,
)
from cute_logger.replication.state.kafka.open_transactions import REFUSED_MAX
from support.applied import lower
from support.group_feed import GroupFeed, saved

pytestmark = pytest.mark.quick_core

TIMEOUT_MS = 5_000
LARGE = [bytes(50)] * 40


class Till:
    """A producer that talks to a state machine with the streams `s` and `t`."""

    def __init__(self, feed: GroupFeed, name: str = "till") -> None:
        self.feed = feed
        self.holder = feed(RegisterProducer(name, 0, transaction_ms=TIMEOUT_MS))

    def send(self, sequence: int, *values: bytes, stream: str = "s") -> Any:
        batch = self.feed.batch(*values or [b"v"], stream=stream)
        return self.feed(HoldBatch(self.holder, sequence, batch, 0))

    def offset(self, offset: int, committer: Committer | None = None) -> Any:
        commit = CommitOffset("g", "t", offset, None, 0, may_be_ahead=True, committer=committer)
        return self.feed(HoldOffsets(self.holder, [commit], 0))

    def refuse(self, *parts: Any, is_final: bool = False) -> None:
        self.feed(RefuseParts(self.holder, list(parts), (44, "why"), is_final, 0))

    def end(self, *, commits: bool = True, is_begun: bool = False) -> Any:
        return self.feed(EndTransaction(self.holder, commits, is_begun, self.feed.now))

    @property
    def written(self) -> int:
        return self.feed.machine.streams["s"].next_offset


@pytest.fixture
def till() -> Till:
    return Till(GroupFeed())


def test_the_commit_writes_each_part_once_and_nothing_before(till: Till) -> None:
    before = till.written
    assert [till.send(0, b"a", b"b"), till.send(0, b"a", b"b"), till.send(2)] == [None] * 3
    assert isinstance(till.send(4), OutOfOrderSequence)
    assert (till.offset(1), till.offset(2)) == (None, None)
    machine = till.feed.machine
    assert (till.written, machine.open_transactions.offsets()) == (before, {("g", "t")})
    till.feed.now += 100
    assert [each.timestamp for each in till.end().appends] == [till.feed.now] * 2
    assert (till.written, machine.groups.find("g", "t").offset) == (before + 3, 2)
    assert till.end() is None, "its answer was lost"
    assert till.send(2) is None, "a late copy"
    assert isinstance(till.end(commits=False), TransactionEnded)
    assert (
        till.written,
        machine.open_transactions.size,
        machine.open_transactions.by_producer,
    ) == (before + 3, 0, {})


def test_after_an_abort_sequences_may_skip_once_and_never_go_back(till: Till) -> None:
    till.send(0)
    assert [till.end(commits=False), till.end(commits=False)] == [None, None]
    assert isinstance(till.end(), TransactionEnded)
    assert isinstance(till.send(0), OutOfOrderSequence)
    assert (till.send(5), till.send(3, stream="t")) == (None, None)
    assert isinstance(till.send(9), OutOfOrderSequence)
    assert len(till.end().appends) == 2


@pytest.mark.parametrize("commits", [True, False])
def test_a_transaction_may_have_no_parts(till: Till, commits: bool) -> None:
    for before in (True, False):
        till.end(commits=before, is_begun=True)
        assert not isinstance(till.end(commits=commits, is_begun=True), Exception)
        assert till.end(commits=commits) is None


def test_new_producer_with_the_same_name_ends_the_transaction(till: Till) -> None:
    till.send(0)
    successor = Till(till.feed)
    assert till.feed.machine.open_transactions.size == 0
    for refused in (till.send(1), till.offset(1), till.end(), till.end(commits=False)):
        assert isinstance(refused, ProducerFenced)
    successor.send(0)
    assert len(successor.end().appends) == 1


def test_timed_out_transaction_is_lost_until_aborted(till: Till) -> None:
    till.offset(1)
    till.feed.now += TIMEOUT_MS - 1
    assert till.send(0) is None
    till.feed.now += 1
    assert isinstance(till.send(1), ProducerExpired)
    assert till.feed.machine.open_transactions.offsets() == set()
    assert isinstance(till.end(is_begun=True), TransactionEnded)
    assert (till.end(commits=False), till.send(2), len(till.end().appends)) == (None, None, 1)


def test_transaction_is_lost_with_its_stream_at_level_9() -> None:
    till = Till(GroupFeed(9))
    before = till.written
    till.send(0)
    till.send(0, stream="t")
    till.feed(DeleteStream("t", 0))
    till.feed(CreateStream("t", {}, 0))
    assert isinstance(till.send(0, stream="t"), ProducerExpired), "it would be held twice"
    assert isinstance(till.end(is_begun=True), TransactionEnded)
    assert till.written == before


def test_refused_first_batch_of_a_stream_is_not_a_late_duplicate(till: Till) -> None:
    till.send(0, stream="t")
    till.end()
    till.refuse(("s", 0))
    assert isinstance(till.end(), TransactionEnded)


def test_refused_write_must_be_resent(till: Till) -> None:
    till.refuse(("s", 0), ("g", "t"))
    size = till.feed.machine.open_transactions.size
    till.refuse(("s", 0))
    assert till.feed.machine.open_transactions.size == size, "a throttled client asks many times"
    till.send(0)
    copy = till.feed.copy()
    assert isinstance(copy(EndTransaction(till.holder, True, False, 0)), TransactionEnded)
    till.offset(1)
    assert len(till.end().appends) == 1


@pytest.mark.parametrize("count", [1, REFUSED_MAX + 1])
def test_doomed_transaction_keeps_only_the_reason(till: Till, count: int) -> None:
    assert till.send(0, *LARGE) is None
    till.refuse(*(("s", number) for number in range(1, count + 1)), is_final=count == 1)
    assert till.feed.machine.open_transactions.size < 1_000
    assert (till.send(1).facts["error"], till.offset(1).detail) == (44, "why")
    assert isinstance(till.end(), TransactionEnded)


def test_member_is_validated_when_its_offsets_are_added(till: Till) -> None:
    members = {"a": MemberRow("a", None, "", "", 1, 1, {})}
    till.feed(PutGroup("g", GroupMetadata(1, members=members), None, 0))
    assert till.offset(1, Committer("a", None, 1)) is None
    till.feed(PutGroup("g", GroupMetadata(2), None, 0))
    assert isinstance(till.offset(2, Committer("a", None, 1)), StaleMember)
    assert [each.offset for each in till.end().commits] == [1]


def test_transactions_have_individual_and_shared_size_limits(
    till: Till, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower(monkeypatch, "kafka_transaction", 3_000)
    lower(monkeypatch, "kafka_transactions", 4_000)
    other = Till(till.feed, "other")
    assert till.send(0, *LARGE) is None
    assert isinstance(till.send(len(LARGE), *LARGE), LimitReached)
    noted = CommitOffset("g", "t", 1, None, 0, metadata="x" * 2_000, may_be_ahead=True)
    assert isinstance(till.feed(HoldOffsets(other.holder, [noted], 0)), Throttled)
    used = {each.name: each for each in limit_usage(till.feed.machine)}
    assert used["kafka_transaction"].owner == {"producer": str(till.holder[0])}
    assert 2_000 < used["kafka_transactions"].used < 3_000
    till.end()
    assert till.feed(HoldOffsets(other.holder, [noted], 0)) is None


def test_a_checkpoint_has_the_parts_their_sequences_and_the_timeout(till: Till) -> None:
    till.send(0)
    till.offset(1)
    late, restored = till.feed.copy(), till.feed.copy()
    assert saved(restored.machine) == saved(till.feed.machine)
    till.feed = restored
    assert (till.send(0), till.send(1)) == (None, None)
    receipt = till.end()
    assert (len(receipt.appends), len(receipt.commits)) == (2, 1)
    till.feed = late
    late.now += TIMEOUT_MS
    assert isinstance(till.end(), TransactionEnded)


def test_a_snapshot_does_not_change_with_later_parts(till: Till) -> None:
    till.send(0)
    (dumped,) = till.feed.machine.open_transactions.dump()
    till.send(1)
    till.offset(1)
    till.refuse(("s", 2))
    assert (len(dumped.appends), dumped.commits, dumped.refused) == (1, [], [])


def test_checkpoint_keeps_the_member_whose_successor_fails_the_commit(till: Till) -> None:
    def assign(generation: int, member: str) -> None:
        members = {member: MemberRow(member, None, "client", "host", 1, 1, {})}
        assert till.feed(PutGroup("g", GroupMetadata(generation, members=members), None, 0)) is None

    assign(1, "first")
    assert (till.send(0), till.offset(1, Committer("first", None, 1))) == (None, None)
    till.feed = till.feed.copy()
    assign(2, "second")
    assert isinstance(till.end(), TransactionEnded)
    assert (till.written, till.feed.machine.open_transactions.size) == (0, 0)
    assert till.end(commits=False) is None
    assert till.offset(1, Committer("second", None, 2)) is None
    assign(3, "second")
    assert len(till.end().commits) == 1


@pytest.mark.parametrize("level", [levels.KAFKA_TAKEOVERS - 1, levels.KAFKA_TAKEOVERS])
def test_successor_fails_a_commit_from_its_feature_level_on(level: int) -> None:
    def assign(generation: int, member: str) -> None:
        members = {member: MemberRow(member, None, "client", "host", 1, 1, {})}
        assert till.feed(PutGroup("g", GroupMetadata(generation, members=members), None, 0)) is None

    till = Till(GroupFeed(level))
    assign(1, "first")
    assert (till.send(0), till.offset(1, Committer("first", None, 1))) == (None, None)
    assign(2, "second")
    till.end()
    assert till.written == (1 if level < levels.KAFKA_TAKEOVERS else 0)


@pytest.mark.parametrize("is_assigned_again", [False, True])
def test_member_that_leaves_after_a_rebalance_commits_until_the_next_assignment(
    till: Till, is_assigned_again: bool
) -> None:
    def put(generation: int, members: str, *, is_stable: bool) -> None:
        rows = {each: MemberRow(each, None, "client", "host", 1, 1, {}) for each in members}
        metadata = GroupMetadata(generation, is_stable=is_stable, members=rows)
        assert till.feed(PutGroup("g", metadata, None, 0)) is None

    put(1, "ab", is_stable=True)
    assert (till.send(0), till.offset(1, Committer("a", None, 1))) == (None, None)
    put(2, "abc", is_stable=True)
    put(2, "bc", is_stable=False)
    if is_assigned_again:
        put(3, "bc", is_stable=False)
    assert isinstance(till.end(), TransactionEnded) == is_assigned_again
