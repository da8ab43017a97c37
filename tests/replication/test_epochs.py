"""Leader epochs only increase and each has an end; a position with an unknown epoch is refused."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.errors import StreamReplaced
from cute_logger.replication.model.epochs import (
    AHEAD_MAX,
    EPOCH_MAX,
    TERMS_KEPT,
    UNSET,
    FirstEpochs,
)
from cute_logger.replication.state.commands import (
    AddPartitions,
    CommitOffset,
    CreateStream,
    DeleteStream,
    RaiseLevel,
    Transact,
    TrimStream,
)
from cute_logger.replication.state.groups import describe
from support.applied import Applied

pytestmark = pytest.mark.quick_core

FIRST = 1_000
NOW = 1_735_689_600_000 + FIRST * 1000
"""A time at which streams get the epoch `FIRST`."""


@pytest.fixture
def applied() -> Applied:
    applied = Applied()
    applied(CreateStream("s", {}, NOW))
    return applied


def epoch(applied: Applied, name: str = "s") -> int:
    return applied.machine.streams[name].epochs.of(applied.term)


def end_of(applied: Applied, asked: int) -> tuple[int, int] | None:
    stream = applied.machine.streams["s"]
    offsets = range(stream.log_start_offset, stream.next_offset)
    return stream.epochs.end_of(asked, applied.term, offsets)


def commit(applied: Applied, offset: int, leader_epoch: int | None) -> Any:
    return applied(CommitOffset("g", "s", offset, None, 0, None, "", leader_epoch, True))


def fork(applied: Applied, timestamp: int) -> None:
    applied.term += 1
    applied.machine.fork(applied.machine.applied_index + 1, applied.term, timestamp)


def test_an_epoch_ends_where_the_next_one_was_first_written(applied: Applied) -> None:
    applied.append(b"a", b"b")
    applied.term += 2
    applied.append(b"c")
    applied.append(b"d")
    applied.term += 1
    ends = [end_of(applied, FIRST + later) for later in range(5)]
    assert ends == [(FIRST, 2), (FIRST + 1, 2), (FIRST + 2, 4), (FIRST + 3, 4), None]
    assert [end_of(applied, each) for each in (-1, UNSET, 7)] == [None, (UNSET, 4), (7, 0)]
    applied(TrimStream("s", 3, 0))
    assert [end_of(applied, each) for each in (7, FIRST)] == [(7, 3), (FIRST, 3)]


def test_a_forgotten_epoch_never_ends_too_early(applied: Applied) -> None:
    for _ in range(3 * TERMS_KEPT):
        applied.append(b"a")
        applied.term += 1
    assert len(applied.machine.streams["s"].epochs.terms) == TERMS_KEPT
    assert end_of(applied, FIRST) == (FIRST, 2 * TERMS_KEPT)


@pytest.mark.parametrize("timestamp", [NOW, 0], ids=["at once", "by a clock that went back"])
def test_recreated_stream_has_higher_epochs(applied: Applied, timestamp: int) -> None:
    for _ in range(3):
        applied(AddPartitions("s", 2, timestamp))
        applied.term += 5
        before = [epoch(applied, name) for name in ("s", "s@1")]
        applied(DeleteStream("s", timestamp), CreateStream("s", {}, timestamp, 2))
        assert epoch(applied) > before[0]
        assert epoch(applied, "s@1") > before[1]


def test_deleted_stream_epochs_are_bounded_and_barely_affect_other_streams() -> None:
    first = FirstEpochs()
    for number in range(10 * AHEAD_MAX):
        name = f"s{number}"
        given = first.of(name, NOW)
        first.record_deletion(name, given, NOW)
        assert first.of(name, NOW) > given
        assert len(first.ahead) <= AHEAD_MAX
    assert first.of("other", NOW) <= FIRST + 10


def test_a_wrong_clock_leaves_room_for_elections(applied: Applied) -> None:
    applied(CreateStream("t", {}, 2**62))
    assert FIRST < epoch(applied, "t") < EPOCH_MAX - 10**8


def test_fork_invalidates_later_epochs_of_the_old_cluster(applied: Applied) -> None:
    applied.append(b"a", b"b")
    fork(applied, NOW + 500_000)
    applied.append(b"c", b"d")
    assert epoch(applied) == FIRST + 500
    assert [end_of(applied, FIRST + later) for later in (0, 3)] == [(FIRST, 2)] * 2
    assert applied.machine.streams["s"].epochs.of(1) == FIRST, "old records keep theirs"
    for lost in (FIRST, FIRST + 3):
        assert isinstance(commit(applied, 3, lost), StreamReplaced)
    assert commit(applied, 2, FIRST).offset == 2
    table, stream = applied.machine.groups, applied.machine.streams["s"]
    assert describe(table, "g", stream, table.find("g", "s"), 0, 0).leader_epoch is None
    fork(applied, 0)
    assert epoch(applied) == FIRST + 501


def test_a_commit_with_an_epoch_that_the_stream_never_had_is_refused(applied: Applied) -> None:
    applied.append(b"a")
    applied.term += 1
    applied.append(b"b")
    for never in (FIRST - 1, FIRST + 2):
        assert isinstance(commit(applied, 1, never), StreamReplaced)
        assert commit(applied, 0, never).offset == 0, "it skips nothing"
    part = CommitOffset("g", "s", 1, None, 0, None, "", FIRST - 1)
    assert isinstance(applied(Transact([], [part], None, b"", 0)), StreamReplaced)
    for had in (None, UNSET, FIRST, FIRST + 1):
        assert commit(applied, 2, had).offset == 2


def test_a_stream_from_level_5_keeps_its_terms_until_a_fork() -> None:
    applied = Applied(5)
    applied(CreateStream("s", {}, NOW))
    applied.append(b"a")
    assert commit(applied, 1, 77).offset == 1
    applied(RaiseLevel(6, NOW))
    applied.term = 3
    applied.append(b"b")
    assert (epoch(applied), end_of(applied, 1), commit(applied, 2, 1).offset) == (3, (1, 1), 2)
    fork(applied, NOW)
    assert (epoch(applied), end_of(applied, 9)) == (FIRST, (3, 2))


def test_older_stream_gets_epochs_when_the_feature_level_rises() -> None:
    applied = Applied(1)
    applied(CreateStream("s", {}, NOW))
    applied.append(b"a")
    applied.term = 3
    applied(RaiseLevel(6, NOW))
    assert epoch(applied) > FIRST
    assert commit(applied, 1, applied.machine.streams["s"].epochs.of(1)).offset == 1
    assert end_of(applied, FIRST - 1) == (FIRST - 1, 0)
