"""Apply's rules for added partitions: groups, indexes, compaction and retries."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication import levels
from cute_logger.replication.errors import IdempotencyConflict, InvalidRequest, LimitReached
from cute_logger.replication.model.group_metadata import ConsumerState, GroupMetadata, MemberRow
from cute_logger.replication.state import added_partitions
from cute_logger.replication.state.commands import (
    AcquireLease,
    AddPartitions,
    AlterStream,
    CommitOffset,
    CreateIndex,
    CreateStream,
    DeleteStream,
    PutGroup,
    Transact,
    TrimStream,
)
from cute_logger.replication.state.stream import DEDUPE_WINDOW_MS
from cute_logger.replication.state.transactions import transaction_digest
from support.applied import Applied, lower


def topic(level: int = levels.NEWEST_LEVEL) -> Applied:
    applied = Applied(level)
    applied(CreateStream("s", {}, 0, 2))
    return applied


@pytest.fixture
def applied() -> Applied:
    return topic()


def grow(applied: Applied, total: int) -> Any:
    return applied(AddPartitions("s", total, applied.now))


def commit(applied: Applied, group: str, *streams: str) -> None:
    for stream in streams:
        applied(CommitOffset(group, stream, 0, None, 7))


def offsets_in(applied: Applied, stream: str) -> dict[str, int | None]:
    positions = applied.machine.groups.position_table.copy_of(stream)
    return {group: position.offset for group, position in positions.items()}


def transact(applied: Applied, *parts: tuple[str, list[bytes]], digest: bytes = b"") -> Any:
    appends = [applied.batch(*values, stream=stream) for stream, values in parts]
    return applied(Transact(appends, [], "k", digest or transaction_digest(appends, []), 0))


def places(receipt: Any) -> list[tuple[str, int, int, str]]:
    return [(each.stream, each.first_offset, each.count, each.id) for each in receipt.appends]


def test_groups_of_all_old_partitions_start_at_zero(applied: Applied) -> None:
    commit(applied, "whole", "s", "s@1")
    commit(applied, "first", "s")
    commit(applied, "second", "s@1")
    for group, ttl_ms in ("running", 60_000), ("crashed", 10):
        commit(applied, group, "s")
        applied(AcquireLease(group, "s@1", "member", ttl_ms, 0))
    applied.now += 100
    assert grow(applied, 4) == 4
    assert offsets_in(applied, "s@2") == offsets_in(applied, "s@3") == {"whole": 0, "running": 0}
    assert applied.machine.groups.find("whole", "s@3").committed_at == 7


def test_kafka_groups_need_no_offset_in_every_partition(applied: Applied) -> None:
    def put(group: str, kind: str = "consumer", **fields: Any) -> None:
        row = MemberRow("m", None, "client", "host", 1, 1, **{"protocols": {}} | fields)
        metadata = GroupMetadata(1, kind, members={"m": row} if fields else {})
        assert applied(PutGroup(group, metadata, None, 0)) is None

    put("classic", protocols={"range": b"\0\1s"})
    put("incremental", consumer=ConsumerState(topics=("s",)))
    put("elsewhere", protocols={"range": b"\0\2st"})
    put("connect", "connect", protocols={"default": b"\0\1s"})
    put("stopped")
    put("unrelated")
    commit(applied, "stopped", "s@1")
    grow(applied, 3)
    assert offsets_in(applied, "s@2") == {"classic": 0, "incremental": 0, "stopped": 0}


def test_positions_that_do_not_fit_refuse_the_partitions(
    applied: Applied, monkeypatch: pytest.MonkeyPatch
) -> None:
    for group in "abc":
        commit(applied, group, "s", "s@1")
    monkeypatch.setattr(added_partitions, "NEW_POSITIONS_MAX", 7)
    assert "expected at most 2 new partitions at a time, got 3" in grow(applied, 5).detail
    lower(monkeypatch, "positions_in_all", 11)
    with monkeypatch.context() as patch:
        patch.setattr(added_partitions, "IN_STREAM_SURE", 2)
        assert isinstance(grow(applied, 4), LimitReached)
        assert list(applied.machine.streams) == ["s", "s@1"]
        assert grow(applied, 3) == 3
    assert grow(applied, 5) == 5, "each stream is guaranteed some positions"
    lower(monkeypatch, "positions", 2)
    assert grow(applied, 6).facts["limit"] == "positions"
    assert grow(applied, 5) == 5


def test_new_partitions_get_the_indexes_that_all_old_ones_define_alike(applied: Applied) -> None:
    for stream, name, on in [
        ("s", "shared", "key"),
        ("s@1", "shared", "key"),
        ("s", "unlike", "key"),
        ("s@1", "unlike", "header:a"),
        ("s", "single", "key"),
    ]:
        applied(CreateIndex(stream=stream, name=name, kind="btree", on=on, timestamp=0))
    grow(applied, 4)
    streams = applied.machine.streams
    assert [*streams["s@2"].indexes] == [*streams["s@3"].indexes] == ["shared"]
    assert len({stream.indexes["shared"].id for stream in streams.values()}) == 4


def test_compacted_topic_is_refused_while_it_has_records(applied: Applied) -> None:
    applied(AlterStream("s", {"cleanup.policy": "compact,delete"}, 0))
    applied.append(b"a", stream="s@1")
    assert isinstance(grow(applied, 3), InvalidRequest)
    assert grow(applied, 2) == 2
    applied(TrimStream("s@1", 1, 0))
    assert grow(applied, 3) == 3


def test_retry_finds_its_original_after_several_additions(applied: Applied) -> None:
    first = applied.append(b"a", stream="s@1", key="a")
    grow(applied, 3)
    second = applied.append(b"b", stream="s@2", key="b")
    grow(applied, 5)
    for name in applied.machine.streams:
        for original, key in (first, "a"), (second, "b"):
            retried = applied.append(key.encode(), stream=name, key=key)
            assert retried.duplicate
            assert (retried.stream, retried.id) == (original.stream, original.id)
    assert sum(stream.next_offset for stream in applied.machine.streams.values()) == 2


def test_other_records_with_a_moved_key_conflict(applied: Applied) -> None:
    applied.append(b"a", stream="s@1", key="k")
    grow(applied, 3)
    refusal = applied.append(b"b", stream="s@2", key="k")
    assert isinstance(refusal, IdempotencyConflict)
    assert refusal.facts == {"stream": "s@1", "first_offset": 0}


def test_copies_to_several_partitions_are_stored(applied: Applied) -> None:
    for name in "s", "s@1":
        assert not applied.append(b"a", stream=name, key="before").duplicate
    grow(applied, 3)
    assert not applied.append(b"a", stream="s@2", key="before").duplicate
    for name in "s", "s@1", "s@2":
        assert not applied.append(b"a", stream=name, key="after").duplicate


def test_order_within_one_entry_tells_a_retry_from_a_copy(applied: Applied) -> None:
    *_, retry, _, copy = applied(
        applied.batch(b"a", key="before"),
        AddPartitions("s", 3, 0),
        applied.batch(b"a", stream="s@2", key="before"),
        applied.batch(b"a", key="after"),
        applied.batch(b"a", stream="s@2", key="after"),
    )
    assert (retry.duplicate, copy.duplicate) == (True, False)


def test_moved_key_ends_with_its_window_or_its_topic(applied: Applied) -> None:
    applied.append(b"a", key="k")
    grow(applied, 3)
    applied.now += DEDUPE_WINDOW_MS
    assert applied.append(b"a", stream="s@2", key="k").duplicate
    applied.now += 1
    assert not applied.append(b"a", stream="s@2", key="k").duplicate

    grow(applied, 4)
    applied(DeleteStream("s", 0), CreateStream("s", {}, 0, 3))
    for name in "s@2", "s":
        assert not applied.append(b"a", stream=name, key="k").duplicate


@pytest.mark.parametrize("level", [levels.ADDED_PARTITIONS - 1, levels.ADDED_PARTITIONS])
def test_transaction_is_recognized_in_other_partitions_only_after_an_addition(level: int) -> None:
    applied = topic(level)
    applied(CreateStream("t", {}, 0))
    first = transact(applied, ("s@1", [b"a", b"b"]), ("t", [b"c"]))
    applied.machine.set_feature_level(levels.ADDED_PARTITIONS)
    moved = ("s", [b"a", b"b"]), ("t", [b"c"])
    assert isinstance(transact(applied, *moved), IdempotencyConflict)
    grow(applied, 3)
    retried = transact(applied, *moved)
    assert (retried.duplicate, places(retried)) == (True, places(first))
    for other in (
        [("s@2", [b"a", b"x"]), ("t", [b"c"])],
        [("t", [b"a", b"b"]), ("s@2", [b"c"])],
        [("s@2", [b"a", b"b"])],
    ):
        assert isinstance(transact(applied, *other), IdempotencyConflict)


def test_transaction_that_is_split_anew_gets_its_original_receipts(applied: Applied) -> None:
    first = transact(applied, ("s", [b"a"]), ("s@1", [b"b", b"c"]), digest=b"unsplit")
    grow(applied, 3)
    for parts in [("s@2", [b"a", b"b", b"c"])], [("s@1", [b"a", b"b"]), ("s@2", [b"c"])]:
        retried = transact(applied, *parts, digest=b"unsplit")
        assert (retried.duplicate, places(retried)) == (True, places(first))


def test_no_rule_applies_below_its_level() -> None:
    applied = topic(levels.ADDED_PARTITIONS - 1)
    applied(AlterStream("s", {"cleanup.policy": "compact"}, 0))
    commit(applied, "whole", "s", "s@1")
    for name in "s", "s@1":
        applied(CreateIndex(stream=name, name="shared", kind="btree", on="key", timestamp=0))
    applied.append(b"a", key="k")
    assert grow(applied, 3) == 3
    assert (offsets_in(applied, "s@2"), applied.machine.streams["s@2"].indexes) == ({}, {})
    assert not applied.append(b"a", stream="s@2", key="k").duplicate
    assert not applied.machine.additions
