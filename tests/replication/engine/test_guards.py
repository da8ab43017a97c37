"""Conditions on keys are checked when a command is proposed, against applied commands, those in
flight, and those in the same entry."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
import xxhash
from msgspec.structs import replace

from cute_logger.replication.engine.batcher import Batcher, Entry, PendingCommand
from cute_logger.replication.engine.guards import Guard, UnlessDuplicate, Verdict
from cute_logger.replication.engine.matching import BUDGET, ConditionTable, ExcludedRecords, Matcher
from cute_logger.replication.errors import ConditionFailed, DiskFull, OutcomeUnknown
from cute_logger.replication.state.commands import (
    AddPartitions,
    AppendBatch,
    CreateIndex,
    CreateStream,
    DeleteStream,
    DropIndex,
    EndTransaction,
    HoldBatch,
    RegisterProducer,
    Transact,
)
from cute_logger.replication.streams.search.query import Query, Term
from cute_logger.storage.batches.codec import CODECS, compress
from cute_logger.storage.batches.record import Record, StoredRecord, encode_records
from cute_logger.storage.indexes.values import Source, parse_source, text_value
from support.applied import Applied
from support.guards import KEYS, ManualJobs, watch_of

pytestmark = pytest.mark.slow


def append(
    key: bytes, *, stream: str = "s", codec: int = 0, once: str | None = None
) -> AppendBatch:
    body = encode_records([Record(b"v", key=key, headers={"a": "b"})])
    codec, packed = compress(codec, body)
    digest = xxhash.xxh3_128_digest(body)
    return AppendBatch(stream, packed, 1, 2, 0, None, None, None, once, digest, codec)


class Leader:
    """A state machine with a command queue, and one condition: no other writer changes key `k`."""

    def __init__(self) -> None:
        self.applied = Applied()
        self.applied(CreateStream("s", {}, 0), CreateStream("other", {}, 0))
        self.machine = self.applied.machine
        self.jobs = ManualJobs()
        self.queue = Batcher(1 << 20, Matcher(self.jobs))
        self.knows_all = True
        self.under_way: list[tuple[bytes, Entry]] = []

    def add(
        self,
        command: Any,
        *,
        guarded: bool = False,
        checked_to: int = 0,
        value: bytes = b"k",
        source: Source = KEYS,
    ) -> list[Any]:
        outcome: list[Any] = []
        guard = None
        if guarded:
            watch = watch_of(self.machine.streams["s"], value, checked_to, source)
            guard = Guard(command, [watch], self.machine, knows_all=lambda: self.knows_all)
        self.queue.add(PendingCommand(command, 100, outcome.append, guard))
        return outcome

    def propose(self) -> int:
        """Propose the next entry, and return its number of commands."""
        taken = self.queue.take()
        if taken is None:
            return 0
        self.under_way.append(taken)
        return len(list(taken[1].commands()))

    def apply(self) -> None:
        payload, entry = self.under_way.pop(0)
        index = self.machine.applied_index + 1
        entry.on_applied(self.machine.apply(index, 1, memoryview(payload)))


@pytest.fixture
def leader() -> Leader:
    return Leader()


def test_condition_passes_without_a_conflict(leader: Leader) -> None:
    outcome = leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 1
    leader.apply()
    assert outcome[0].first_offset == 0


def test_record_applied_since_fails_the_condition(leader: Leader) -> None:
    for key in (b"x", b"k", b"k"):
        leader.add(append(key))
        leader.propose()
        leader.apply()
    outcome = leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 0
    assert isinstance(outcome[0], ConditionFailed)
    assert outcome[0].facts["actual"] == 1
    outcome = leader.add(append(b"k"), guarded=True, checked_to=3)
    assert leader.propose() == 1


@pytest.mark.parametrize("codec", CODECS.values())
def test_in_flight_record_delays_the_condition_until_applied(leader: Leader, codec: int) -> None:
    leader.add(append(b"k", codec=codec))
    leader.propose()
    outcome = leader.add(append(b"k"), guarded=True)
    later = leader.add(append(b"x"))
    assert leader.propose() == 1, "who comes later does not wait with it"
    assert (outcome, leader.propose()) == ([], 0)
    leader.apply()
    assert leader.propose() == 0
    assert outcome[0].facts["actual"] == 0
    leader.apply()
    assert later[0].first_offset == 1


def test_refused_in_flight_record_is_not_a_conflict(leader: Leader) -> None:
    refused = append(b"k")
    refused = AppendBatch("s", refused.body, 1, 2, 0, None, 77, None, None, refused.digest)
    leader.add(refused)
    leader.propose()
    outcome = leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 0
    leader.apply()
    assert leader.propose() == 1
    leader.apply()
    assert outcome[0].first_offset == 0


def test_in_flight_records_of_other_keys_and_streams_do_not_conflict(leader: Leader) -> None:
    leader.add(append(b"x"))
    leader.propose()
    leader.add(append(b"k", stream="other"))
    outcome = leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 2
    leader.apply()
    leader.apply()
    assert outcome[0].first_offset == 1


def test_one_of_two_appends_in_the_same_loop_iteration_succeeds(leader: Leader) -> None:
    outcomes = [leader.add(append(b"k"), guarded=True) for _ in range(3)]
    while leader.propose() or leader.under_way:
        leader.apply()
    kinds = [type(outcome).__name__ for (outcome,) in outcomes]
    assert kinds == ["Receipt", "ConditionFailed", "ConditionFailed"]


@pytest.mark.parametrize("is_held", [False, True])
def test_commit_of_an_open_kafka_transaction_counts_as_a_conflict(
    leader: Leader, is_held: bool
) -> None:
    producer = leader.applied(RegisterProducer("till", 0))
    (leader.applied if is_held else leader.add)(HoldBatch(producer, 0, append(b"k"), 0))
    leader.add(EndTransaction(producer, True, False, 0))
    outcome = leader.add(append(b"k"), guarded=True)
    while leader.propose() or leader.under_way:
        leader.apply()
    assert isinstance(outcome[0], ConditionFailed)


def test_in_flight_transaction_counts_as_a_conflict(leader: Leader) -> None:
    leader.add(Transact([append(b"k")], [], None, b"", 0))
    leader.propose()
    outcome = leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 0
    leader.apply()
    assert leader.propose() == 0
    assert isinstance(outcome[0], ConditionFailed)


def test_an_entry_whose_outcome_is_unknown_is_not_waited_for(leader: Leader) -> None:
    outcome = leader.add(append(b"k"))
    leader.propose()
    leader.under_way.pop()[1].on_unknown_outcome()
    assert isinstance(outcome[0], OutcomeUnknown)
    leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 1


def test_leader_with_incomplete_state_delays_the_condition(leader: Leader) -> None:
    leader.knows_all = False
    leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 0
    leader.knows_all = True
    assert leader.propose() == 1


def test_duplicate_gets_its_receipt_regardless_of_its_condition(leader: Leader) -> None:
    leader.add(append(b"k", once="1"))
    leader.propose()
    leader.apply()
    outcome = leader.add(append(b"k", once="1"), guarded=True)
    assert leader.propose() == 0
    assert outcome[0].duplicate


def test_condition_is_rechecked_on_a_recreated_stream(leader: Leader) -> None:
    outcome = leader.add(append(b"k"), guarded=True)
    leader.applied(DeleteStream("s", 0), CreateStream("s", {}, 0), append(b"k"))
    assert leader.propose() == 0
    assert outcome == [Verdict.RECHECK]


# ---- refused, unless it is a repeat


def refuse(leader: Leader, command: AppendBatch) -> list[Any]:
    """Queue a command for which the disks have no space."""
    outcome: list[Any] = []
    full = DiskFull("no room")
    guard = UnlessDuplicate(
        command, lambda: full, leader.machine, knows_all=lambda: leader.knows_all
    )
    leader.queue.add(PendingCommand(command, 100, outcome.append, guard))
    return outcome


def test_duplicate_gets_its_receipt_without_a_log_entry(leader: Leader) -> None:
    first = leader.add(append(b"k", once="1"))
    leader.propose()
    leader.apply()
    again = refuse(leader, append(b"k", once="1"))
    assert leader.propose() == 0
    assert (again[0].first_offset, again[0].duplicate) == (first[0].first_offset, True)


def test_original_of_a_duplicate_may_be_in_flight(leader: Leader) -> None:
    leader.add(append(b"k", once="1"))
    leader.propose()
    again, other = refuse(leader, append(b"k", once="1")), refuse(leader, append(b"k", once="2"))
    plain = refuse(leader, append(b"k"))
    assert leader.propose() == 0
    assert (again, other) == ([], [])
    assert isinstance(plain[0], DiskFull), "it can repeat nothing"
    leader.add(append(b"x"))
    assert leader.propose() == 1, "who comes later is not waited for"
    leader.apply()
    assert leader.propose() == 0
    assert again[0].duplicate
    assert isinstance(other[0], DiskFull)


def test_new_leader_may_not_know_a_duplicate_yet(leader: Leader) -> None:
    leader.knows_all = False
    again = refuse(leader, append(b"k", once="1"))
    assert leader.propose() == 0
    leader.applied(append(b"k", once="1"))
    assert leader.propose() == 0
    assert again == [], "the stream may be deleted by what it has not applied yet"
    leader.knows_all = True
    assert leader.propose() == 0
    assert again[0].duplicate


def test_a_new_leader_does_not_answer_for_a_stream_that_is_gone(leader: Leader) -> None:
    leader.applied(append(b"k", once="1"))
    leader.knows_all = False
    again = refuse(leader, append(b"k", once="1"))
    assert leader.propose() == 0
    leader.applied(DeleteStream("s", 0), CreateStream("s", {}, 0))
    leader.knows_all = True
    assert leader.propose() == 0
    assert isinstance(again[0], DiskFull)


def test_condition_is_rechecked_when_records_have_left_the_cache(leader: Leader) -> None:
    for _ in range(3):
        leader.add(append(b"x"))
        leader.propose()
        leader.apply()
    stream = leader.machine.streams["s"]
    leader.machine.cache.forget_stream(stream.id)
    outcome = leader.add(append(b"k"), guarded=True)
    assert leader.propose() == 0
    assert outcome == [Verdict.RECHECK]


def test_abandoned_conditional_append_leaves_the_queue(leader: Leader) -> None:
    leader.add(append(b"k"))
    leader.propose()
    leader.add(append(b"k"), guarded=True)
    leader.propose()
    assert leader.queue
    for pending in leader.queue._waiting:
        pending.abandon()
    assert leader.propose() == 0
    assert not leader.queue
    assert leader.queue.bytes == 0


# ---- what changes between the judgement and apply


def test_early_sequence_number_does_not_bypass_the_condition(leader: Leader) -> None:
    producer = leader.applied(RegisterProducer("till", 0))
    leader.add(replace(append(b"k"), producer=(*producer, 0)))
    outcome = leader.add(replace(append(b"k"), producer=(*producer, 1)), guarded=True)
    while leader.propose() or leader.under_way:
        leader.apply()
    assert isinstance(outcome[0], ConditionFailed)


@pytest.mark.parametrize("first_key", [b"k", b"another body"])
def test_expiring_idempotency_key_does_not_bypass_the_condition(leader: Leader, first_key) -> None:
    leader.applied(append(first_key, once="1"))
    for command in (DeleteStream("s", 0), CreateStream("s", {}, 0), append(b"k")):
        leader.add(command)
    leader.add(append(b"k", once="1"), guarded=True, checked_to=1)
    while leader.propose() or leader.under_way:
        leader.apply()
    assert leader.machine.streams["s"].next_offset == 1


@pytest.mark.parametrize(
    "change", [CreateIndex("s", "i", "btree", "header:b", 0, True), DropIndex("s", "i", 0)]
)
def test_condition_is_rechecked_after_an_index_change(leader: Leader, change) -> None:
    leader.applied(CreateIndex("s", "i", "btree", "header:a", 0))
    outcome = leader.add(append(b"k"), guarded=True)
    leader.applied(change)
    assert leader.propose() == 0
    assert outcome == [Verdict.RECHECK]


@pytest.mark.parametrize("change", [DeleteStream("s", 0), AddPartitions("s", 2, 0)])
def test_guard_waits_for_a_change_of_its_stream_in_flight(leader: Leader, change) -> None:
    leader.add(change)
    outcome = leader.add(append(b"k"), guarded=True)
    assert (leader.propose(), outcome) == (1, [])


# ---- the work of matching


class CountedSource:
    """A source that counts the values that it extracts."""

    def __init__(self, on: str) -> None:
        self.count = 0
        self._values = parse_source(on).values
        self.source = parse_source(on)._replace(values=self._counted, needle=lambda value: b"")

    def _counted(self, record: StoredRecord) -> Any:
        self.count += len(values := self._values(record))
        return values


def bulk(records: list[Record], codec: int = 0) -> AppendBatch:
    codec, body = compress(codec, encode_records(records))
    return AppendBatch("s", body, len(records), 2, 0, None, None, None, None, b"", codec)


def tagged(count: int) -> Record:
    return Record(json.dumps({"tags": ["t"] * count + ["k"]}).encode())


def finish(leader: Leader) -> None:
    while leader.propose() or leader.under_way or leader.jobs.due:
        leader.jobs.run_all()
        if leader.under_way:
            leader.apply()


@pytest.mark.parametrize("codec", CODECS.values())
@pytest.mark.parametrize("records", [[tagged(50_000)], [tagged(4)] * 10_000], ids=["one", "many"])
def test_large_batch_is_matched_once_and_off_the_loop(leader: Leader, records, codec: int) -> None:
    tags = CountedSource("value:/tags/*")
    leader.add(bulk(records, codec))
    outcomes = [
        leader.add(append(b"x"), guarded=True, value=value, source=tags.source)
        for value in [b"k", *(b"%d" % number for number in range(50))]
    ]
    while leader.propose() or leader.under_way:
        leader.apply()
    assert (tags.count, len(leader.jobs.due)) == (0, 1)
    finish(leader)
    assert tags.count == len(records) * len(json.loads(records[0].value)["tags"])
    assert [type(outcome).__name__ for (outcome,) in outcomes] == [
        "ConditionFailed",
        *["Receipt"] * 50,
    ]


def test_many_small_batches_are_matched_in_bounded_steps(leader: Leader) -> None:
    tags = CountedSource("value:/tags/*")
    leader.applied(*[bulk([tagged(2_000)], CODECS["zstd"])] * 50)
    outcome = leader.add(append(b"x"), guarded=True, value=b"absent", source=tags.source)
    steps = []
    while not leader.propose():
        steps.append(tags.count - sum(steps))
        leader.jobs.run_all()
    assert 0 < max(steps) < BUDGET // 2 < tags.count
    leader.apply()
    assert outcome[0].first_offset == 50


def test_guard_that_is_behind_holds_back_only_its_own_stream(leader: Leader) -> None:
    large = bulk([Record(b"v", b"x")] * 10_000, CODECS["zstd"])
    leader.applied(large)
    guarded, later = leader.add(append(b"k"), guarded=True), leader.add(large)
    elsewhere = leader.add(append(b"k", stream="other"))
    assert leader.propose() == 1
    leader.apply()
    assert (len(guarded), len(later), len(elsewhere)) == (0, 0, 1)
    finish(leader)
    assert (guarded[0].first_offset, later[0].first_offset) == (10_000, 10_001)


@pytest.mark.parametrize("count", [1, 10_000])
def test_error_in_a_check_refuses_only_that_append(leader: Leader, count: int, caplog) -> None:
    broken = KEYS._replace(values=lambda record: 1 / 0, needle=lambda value: b"")
    leader.add(bulk([Record(b"v", b"x")] * count))
    refused = leader.add(append(b"y"), guarded=True, source=broken)
    taken = leader.add(append(b"k"), guarded=True)
    finish(leader)
    assert isinstance(refused[0], ConditionFailed)
    assert (refused[0].facts["actual"], taken[0].first_offset) == (-1, count)
    assert caplog.messages == ["cannot check a condition on stream s: ZeroDivisionError"]


def test_table_agrees_with_the_queries_themselves() -> None:
    dice, words = random.Random(1), ["a", "b", "c", "d", "e", "f"]
    sources = [KEYS, parse_source("header:tags[]")]

    def term() -> Term:
        return Term(
            dice.choice(sources), [text_value(each.encode()) for each in dice.sample(words, 2)]
        )

    def record(offset: int) -> StoredRecord:
        headers = {"tags": json.dumps(dice.sample(words, dice.randrange(3)))}
        return StoredRecord(offset, 0, dice.choice(words).encode(), b"", headers)

    for _ in range(100):
        records = [record(offset) for offset in range(5)]
        conditions = [
            ExcludedRecords(
                Query([[term() for _ in range(dice.randrange(4))] for _ in "12"]), start
            )
            for start in range(6)
        ]
        assert ConditionTable(conditions).match(records)[0] == {
            each: found.offset
            for each in conditions
            for found in reversed(records[each.start :])
            if each.query.accepts(found)
        }
