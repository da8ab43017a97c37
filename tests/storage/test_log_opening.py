"""Opening a node's log, or only viewing it, after another process has left its files unfinished."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import pytest

from cute_logger.storage import Damaged, DamagedBatch, LogConfig, LogState, compact
from cute_logger.storage.log import opening
from cute_logger.storage.log.idle_segments import IdleSegments
from cute_logger.storage.log.log import Log
from cute_logger.storage.log.segment_list import SegmentList
from cute_logger.storage.segments.names import store_path
from cute_logger.storage.segments.offset_index import POSITION_MAX
from cute_logger.storage.segments.sealed import SealedSegment
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped

from .disks import new_disk, read_file, synced_copy
from .logs import ALL, CONFIG, FOLDER, append, batch_at, offsets, open_log

pytestmark = pytest.mark.quick_core

NEWEST = store_path(FOLDER, 3)
DIGEST = "0" * 32


@pytest.fixture
def disk() -> SimDisk:
    return new_disk()


@pytest.fixture
def checkpoint(disk: SimDisk) -> LogState:
    """Write a log whose segments begin at offsets 0 and 3, and which ends at 5."""
    with open_log(disk, LogState()) as log:
        append(log, 5)
        return log.sync()


@pytest.fixture
def segments(disk: SimDisk) -> SegmentList:
    return SegmentList(FOLDER, CONFIG, disk, IdleSegments())


def add_torn_tail(disk: SimDisk) -> None:
    file = disk.open(NEWEST)
    file.write_at(file.size(), [b"torn"])


class TestOpen:
    def test_unfinished_segment_is_removed(self, disk: SimDisk, checkpoint: LogState) -> None:
        path = store_path(FOLDER, 0, 1) + ".new"
        disk.open(path, create=True)
        open_log(disk, checkpoint)
        assert not disk.exists(path)

    def test_empty_segment_that_another_process_created_gets_a_durable_name(
        self, disk: SimDisk, checkpoint: LogState
    ) -> None:
        disk.open(store_path(FOLDER, 5), create=True)
        log = open_log(disk, LogState(0, 5, (*checkpoint.segments, (5, 0))))
        append(log, 1)
        checkpoint = log.sync()
        assert offsets(open_log(synced_copy(disk), checkpoint)) == list(range(6))

    def test_repair_of_a_missing_segment_is_durable(
        self, disk: SimDisk, checkpoint: LogState
    ) -> None:
        copy = read_file(disk, NEWEST)
        disk.remove(NEWEST)
        disk.sync_folder(FOLDER)
        damage: list[DamagedBatch] = []
        log = Log.open(FOLDER, CONFIG, files=disk, vouched=checkpoint, on_damage=damage.append)
        assert {error.offset for error in damage} == {3}
        log.mend(3, copy)
        assert offsets(open_log(synced_copy(disk), checkpoint)) == list(range(5))

    def test_segments_after_the_checkpoint_never_return_once_the_log_is_synced(
        self, disk: SimDisk, checkpoint: LogState
    ) -> None:
        log = open_log(disk, checkpoint)
        log.roll()
        append(log, 1)
        log.sync()
        open_log(disk, checkpoint).sync()
        assert offsets(open_log(synced_copy(disk))) == list(range(5))

    @pytest.mark.parametrize(
        "packed",
        [
            [6, 5, [[0, 9]]],
            [0, 5, [[3, 9], [0, 9]]],
            [0, 5, [[0, 9], [0, 9]]],
            [0, 5, [[0, 9], [6, 9]]],
            [0, 5, [[0, 9], [3, 9]], [[3, 1, DIGEST, DIGEST]]],
            [0, 5, [[0, 9], [3, 9]], [[0, 1, DIGEST, DIGEST], [0, 2, DIGEST, DIGEST]]],
        ],
    )
    def test_state_that_is_out_of_order_is_refused(self, packed: list[object]) -> None:
        """Opening a log with it would remove or cut the wrong files."""
        with pytest.raises(ValueError, match="out of order"):
            LogState.from_list(packed)

    def test_state_of_a_log_without_records_is_accepted(self) -> None:
        for state in (LogState(), LogState(5, 5), LogState(5, 5, ((3, 9), (5, 0)))):
            assert LogState.from_list(state.to_list()) == state

    def test_segment_limit_must_fit_the_offset_index(self) -> None:
        LogConfig(segment_bytes_max=1)
        LogConfig(segment_bytes_max=POSITION_MAX)
        with pytest.raises(ValueError, match="segment_bytes_max"):
            LogConfig(segment_bytes_max=POSITION_MAX + 1)

    def test_folder_may_be_a_bare_name(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.chdir(tmp_path)
        with Log.open("log") as log:
            append(log, 1)
            assert log.sync().log_end_offset == 1


@pytest.mark.usefixtures("checkpoint")
class TestView:
    def test_write_in_flight_is_neither_read_nor_cut(
        self, disk: SimDisk, segments: SegmentList
    ) -> None:
        size = disk.open(NEWEST).size()
        add_torn_tail(disk)
        assert opening.view_segments(segments, disk.listdir(FOLDER)) == (0, 5)
        assert segments.extents()[-1] == (3, size)
        assert disk.open(NEWEST).size() > size

    def test_view_of_a_checkpoint_has_its_segments_only(
        self, disk: SimDisk, checkpoint: LogState, segments: SegmentList
    ) -> None:
        append(open_log(disk, checkpoint), 3)
        assert opening.view_known_durable(segments, checkpoint) == (0, 5)
        assert tuple(segments.extents()) == checkpoint.segments

    def test_view_of_a_checkpoint_refuses_a_short_segment(
        self, disk: SimDisk, checkpoint: LogState, segments: SegmentList
    ) -> None:
        disk.open(store_path(FOLDER, 0)).truncate(10)
        with pytest.raises(Damaged, match="truncated"):
            opening.view_known_durable(segments, checkpoint)


def test_sync_of_a_view_makes_the_name_of_the_folder_durable(
    disk: SimDisk, segments: SegmentList
) -> None:
    append(open_log(disk), 1)
    opening.view_segments(segments, disk.listdir(FOLDER))
    segments.sync()
    assert offsets(open_log(synced_copy(disk))) == [0]


@pytest.mark.usefixtures("checkpoint")
class TestReloadAfterAnInterruptedWrite:
    def test_torn_tail_is_cut(self, disk: SimDisk, segments: SegmentList) -> None:
        intact = read_file(disk, NEWEST)
        add_torn_tail(disk)
        opening.reload_active(segments, 3, 5)
        assert segments.extents() == [(3, len(intact))]
        assert read_file(disk, NEWEST) == intact

    def test_batches_in_a_new_segment_are_found(self, segments: SegmentList) -> None:
        opening.reload_active(segments, 3, 3)
        assert segments.holding(4).next_offset == 5

    def test_sealed_segments_are_kept_and_an_interrupted_roll_becomes_durable(
        self, disk: SimDisk, checkpoint: LogState, segments: SegmentList
    ) -> None:
        old = SegmentList(FOLDER, CONFIG, disk, IdleSegments())
        opening.load_known_durable(old, checkpoint, None)
        old.seal_active()
        disk.open(store_path(FOLDER, 5), create=True)
        segments.continue_from(old)
        opening.reload_active(segments, 5, 5)
        segments.append([batch_at(5, old.holding(4).last_digest)])
        segments.sync()
        assert [base for base, _ in segments.extents()] == [0, 3, 5]
        assert offsets(open_log(synced_copy(disk))) == list(range(6))

    def test_missing_segment_with_records_is_an_error(
        self, disk: SimDisk, segments: SegmentList
    ) -> None:
        disk.remove(NEWEST)
        with pytest.raises(FileNotFoundError):
            opening.reload_active(segments, 3, 5)


@pytest.mark.parametrize("is_reloaded", [False, True])
@pytest.mark.parametrize("step", range(4))
def test_replaced_segment_never_returns_when_the_removal_of_its_successor_is_interrupted(
    disk: SimDisk, segments: SegmentList, step: int, is_reloaded: bool
) -> None:
    """Its records would return although compaction has removed them."""
    append(open_log(disk), 7)
    merged = read_file(disk, store_path(FOLDER, 0)) + read_file(disk, store_path(FOLDER, 3))
    disk.open(store_path(FOLDER, 0, 1) + ".new", create=True).write_at(0, [merged])
    opening.load_segments(segments)
    segments.swap(SealedSegment(0, 6, len(merged), generation=1))
    segments.drop_below(6, keeps_newest=True)
    if is_reloaded:
        old, segments = segments, SegmentList(FOLDER, CONFIG, disk, IdleSegments())
        segments.continue_from(old)
        opening.reload_active(segments, 6, 7)
    disk.stop_after = step
    with suppress(Stopped):
        segments.remove_obsolete_files()
    disk.end_process()
    log = open_log(disk)
    assert [segment.generation for segment in log.sealed_segments()] in ([], [1])
    assert log.log_end_offset == 7


def test_append_may_skip_the_checks_of_a_roll_only_within_a_segment(segments: SegmentList) -> None:
    segments.files.make_folder(FOLDER)
    active = segments.begin(0)
    continued = []
    for offset in range(4):
        batch = batch_at(offset, bytes(16))
        continued.append(segments.continued_by(batch))
        segments.append([batch])
    assert continued == [None, active, active, None]


def test_log_leaves_no_file_open(tmp_path: Path) -> None:
    """A node that leaks a descriptor for each segment stops at the limit of open files."""
    before = len(os.listdir("/dev/fd"))
    with Log.open(str(tmp_path), CONFIG, vouched=LogState(), idle=IdleSegments(1)) as log:
        append(log, 10)
        log.trim(3)
        log.read(3, 0)
        log.remove_trimmed(log.sync())
        compact(log)
        log.read(3, ALL)
        append(log, 3)
    Log.open(str(tmp_path), CONFIG).close()
    assert len(os.listdir("/dev/fd")) <= before
