"""Expired tombstones wait for groups for a week, and apply marks the groups that miss one."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cute_logger.replication.errors import LeaseLost, OffsetTrimmed
from cute_logger.replication.levels import KEPT_TOMBSTONES, ONE_LOG
from cute_logger.replication.state.commands import (
    AcquireLease,
    AlterStream,
    CompactStream,
    EndSegment,
    RaiseLevel,
)
from cute_logger.replication.state.compacted_run import CompactedRun
from cute_logger.replication.state.tombstones import record_removal, removable_below
from support.group_feed import GroupFeed

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
WEEK_MS = 7 * DAY_MS


class Table(GroupFeed):
    """The compacted stream `s` has three closed segments of two records each."""

    def __init__(self, level: int = KEPT_TOMBSTONES) -> None:
        super().__init__(level)
        self(AlterStream("s", {"cleanup.policy": "compact"}, self.now))
        self.stream = self.machine.streams["s"]
        self.indexes = [self.add_segment() for _ in range(3)]

    def add_segment(self) -> int:
        index = self.append(b"a", b"b").index
        self(EndSegment("s", self.stream.id, self.stream.next_offset, self.now))
        return index

    def end_pass(self) -> None:
        self(CompactStream("s", self.stream.id, None, self.stream.next_offset, self.now))

    def remove_tombstone(self) -> None:
        """Remove a tombstone at offset 3."""
        name = self.stream.segments.row_at(3).name
        run = CompactedRun([name], 4, b"", 200, 1, bytes(16), bytes(16))
        run = replace(run, last_tombstone=(3, self.indexes[1]))
        assert self(CompactStream("s", self.stream.id, run, 0, self.now)) is True

    def read_to(self, offset: int, stream: str = "s") -> None:
        self.commit(offset, self.acquire("m", stream=stream).lease, stream=stream)

    def removable_after(self, ms: int) -> int:
        return removable_below(self.stream, self.machine.groups, self.now + ms, 1)


@pytest.mark.parametrize(
    ("position", "segments_read", "below"),
    [("s", 1, 2), ("@s*", 1, 2), ("@s,t", 2, 4), ("@*", 3, 6), ("t", 0, 6), ("@t*", 1, 6)],
)
def test_tombstones_wait_for_a_week(position: str, segments_read: int, below: int) -> None:
    table = Table()
    is_pattern = position.startswith("@")
    table.read_to(table.indexes[segments_read - 1] if is_pattern else 2 * segments_read, position)
    table.end_pass()
    ages_ms = DAY_MS - 1, DAY_MS, WEEK_MS + DAY_MS / 2, WEEK_MS + DAY_MS
    assert [table.removable_after(int(ms)) for ms in ages_ms] == [0, below, below, 6]


def test_group_at_the_start_counts_only_while_it_has_the_lease() -> None:
    table = Table()
    table.commit(0)
    table.end_pass()
    table.acquire("m", 2 * DAY_MS)
    assert (table.removable_after(DAY_MS), table.removable_after(2 * DAY_MS)) == (0, 6)


def test_each_of_many_passes_waits_for_at_most_a_week() -> None:
    table, passes = Table(), {}
    table.read_to(1)
    for _ in range(200):
        table.now += 2 * HOUR_MS
        table.add_segment()
        table.end_pass()
        passes[table.now] = table.stream.next_offset
        overdue = [end for at, end in passes.items() if at <= table.now - DAY_MS - WEEK_MS]
        waiting = [end for at, end in passes.items() if at > table.now - 7.8 * DAY_MS]
        assert max(overdue, default=0) <= table.removable_after(0) < min(waiting)
    assert len(table.stream.cleanings) < 80


@pytest.mark.parametrize("position", ["s", "@s*"])
def test_group_that_missed_a_tombstone_gets_no_lease_until_it_is_moved(position: str) -> None:
    table = Table()
    start, end = (2, 4) if position == "s" else (table.indexes[0], table.indexes[1] + 1)
    table.read_to(start, position)
    table.now += WEEK_MS
    lease = table.acquire("m", stream=position).lease
    table.remove_tombstone()
    assert table.commit(end, lease, stream=position).offset == end
    refusal = table.acquire("m", stream=position)
    assert isinstance(refusal, OffsetTrimmed)
    assert (refusal.facts["stream"], refusal.facts["gap_end"]) == ("s", end)
    table.now += 1000
    table.commit(0, stream=position)
    assert table.acquire("m", stream=position).offset == 0


@pytest.mark.parametrize("is_moved_first", [False, True])
@pytest.mark.parametrize(("offset", "has_gap"), [(0, False), (2, True), (3, True), (4, False)])
def test_move_hides_a_gap_only_by_starting_over_or_passing_it(
    offset: int, has_gap: bool, is_moved_first: bool
) -> None:
    """An operator may skip the record at which a consumer is stuck."""
    table = Table()
    table.read_to(2)
    table.now += WEEK_MS
    if not is_moved_first:
        table.remove_tombstone()
    table.commit(offset)
    if is_moved_first:
        table.remove_tombstone()
    assert isinstance(table.acquire("m"), OffsetTrimmed) == has_gap


def test_rewind_before_a_tombstone_that_was_read_causes_no_gap() -> None:
    table = Table()
    table.read_to(6)
    table.now += WEEK_MS
    table.commit(2)
    table.remove_tombstone()
    assert table.acquire("m").offset == 2


def test_standby_may_accept_the_loss() -> None:
    table = Table()
    table.read_to(2)
    table.now += WEEK_MS
    table.acquire("m")
    table.remove_tombstone()
    assert isinstance(table.acquire("other"), OffsetTrimmed)
    assert isinstance(table(AcquireLease("g", "s", "other", 1, 0, skips_gap=True)), LeaseLost)
    assert table.acquire("m").offset == 2


@pytest.mark.parametrize(("offset", "age_ms"), [(4, WEEK_MS), (0, WEEK_MS), (2, DAY_MS)])
def test_group_that_read_it_or_cannot_know_its_key_has_no_gap(offset: int, age_ms: int) -> None:
    table = Table()
    table.read_to(offset)
    table.now += age_ms
    table.remove_tombstone()
    assert table.acquire("m").offset == offset


def test_removals_before_the_feature_level_are_assumed() -> None:
    table = Table(KEPT_TOMBSTONES - 1)
    table.read_to(2)
    table.end_pass()
    table.now += WEEK_MS
    table.remove_tombstone()
    assert (table.acquire("m").offset, table.stream.lost_tombstones_end) == (2, 0)
    table(RaiseLevel(KEPT_TOMBSTONES, table.now))
    assert table.stream.lost_tombstones_end == 6


def test_checkpoint_keeps_the_removal_and_the_mark() -> None:
    table = Table()
    table.read_to(2)
    table.now += WEEK_MS
    record_removal(table.stream, table.machine.groups, 3, table.indexes[1], table.now)
    copy = table.copy()
    assert copy.machine.streams["s"].lost_tombstones_end == 4
    assert isinstance(copy.acquire("m"), OffsetTrimmed)


def test_lost_tombstone_has_the_pass_that_removed_its_values() -> None:
    table = Table(ONE_LOG)
    table.end_pass()
    cleaned_at = table.machine.applied_index
    table.now += DAY_MS
    table.add_segment()
    table.end_pass()
    assert table.copy().machine.streams["s"].cleaning_indexes == table.stream.cleaning_indexes
    table.remove_tombstone()
    assert table.copy().machine.streams["s"].lost_tombstone == (table.indexes[1], cleaned_at)


def test_lost_tombstone_is_bounded_when_the_level_rises() -> None:
    table = Table()
    table.end_pass()
    table.remove_tombstone()
    assert (table.stream.lost_tombstone, table.stream.cleaning_indexes) == (None, {})
    table(RaiseLevel(ONE_LOG, table.now))
    assert table.stream.lost_tombstone == (table.indexes[-1], table.machine.applied_index)


def test_files_lag_behind_a_pass_only_once_it_has_ended() -> None:
    table = Table(ONE_LOG)
    backlog = table.machine.backlog
    table.remove_tombstone()
    assert backlog.behind_finished_passes() == set()
    table.end_pass()
    assert backlog.behind_finished_passes() == {table.stream.id}
    backlog.remove_finished_runs(table.stream.id, lambda _: True)
    assert backlog.behind_finished_passes() == set()
