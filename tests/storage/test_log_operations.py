"""A node's log: what trims, failures, compaction and repairs leave for its readers."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from cute_logger.storage import DamagedBatch, LogState, OffsetOutOfRange, Poisoned, compact
from cute_logger.storage.errors import LogMisuse
from cute_logger.storage.log.log import Log
from cute_logger.storage.log.verify import VerifyCursor
from cute_logger.storage.segments.names import SegmentName, segment_names, store_path
from cute_logger.testing.sim.engine.world.disk import SimDisk

from .disks import flip_bit, new_disk, synced_copy
from .logs import ALL, FOLDER, append, batch_at, offsets, open_log, verified_batches

pytestmark = pytest.mark.quick_core


@pytest.fixture
def disk() -> SimDisk:
    return new_disk()


@pytest.fixture
def log(disk: SimDisk) -> Log:
    """Return a synced log whose segments begin at offsets 0, 3 and 6, and which ends at 8."""
    log = open_log(disk, LogState())
    append(log, 8)
    assert [base for base, _ in log.sync().segments] == [0, 3, 6]
    return log


def stored(disk: SimDisk) -> list[int]:
    """Return the base offsets of the segments that have a file."""
    return [name.base_offset for name in segment_names(disk.listdir(FOLDER))]


class TestTrim:
    def test_files_stay_until_no_checkpoint_or_reader_needs_them(
        self, disk: SimDisk, log: Log
    ) -> None:
        checkpoint = log.sync()
        log.trim(7)
        log.remove_trimmed(checkpoint)
        assert stored(disk) == [0, 3, 6]
        log.remove_trimmed(log.sync(), [SegmentName(3)])
        assert stored(disk) == [3, 6]
        log.remove_trimmed(log.sync())
        assert stored(disk) == [6]

    def test_trimmed_segments_stay_readable_for_a_pending_compaction(self, log: Log) -> None:
        log.keeps_trimmed = True
        log.trim(7)
        assert log.read(0, 0, below_start=True)[0].base_offset == 0
        assert log.read_bundle(range(0, 8), ALL) is None
        assert offsets(log) == [7]
        log.keeps_trimmed = False
        log.trim(7)
        assert log.first_offset == 6

    def test_newest_segment_leaves_only_with_its_last_record(self, disk: SimDisk, log: Log) -> None:
        log.trim(7, keeps_newest=False)
        append(log, 1)
        assert [base for base, _ in log.sync().segments] == [6]
        log.trim(9, keeps_newest=False)
        log.remove_trimmed(log.sync())
        assert stored(disk) == []
        append(log, 1)
        assert offsets(log) == [9]

    def test_emptied_log_begins_a_segment_although_a_compaction_is_pending(self, log: Log) -> None:
        """The files of all nodes must be the same, whenever each of them compacts."""
        log.keeps_trimmed = True
        log.trim(8, keeps_newest=False)
        append(log, 1)
        assert log.segment_range(8) == range(8, 9)

    @pytest.mark.parametrize("begins", [False, True])
    def test_chain_continues_after_a_roll_a_trim_to_the_end_and_a_restart(
        self, disk: SimDisk, log: Log, begins: bool
    ) -> None:
        digest = log.last_digest
        log.roll(begins=begins)
        log.trim(8)
        checkpoint = log.sync()
        log.remove_trimmed(checkpoint)
        assert open_log(synced_copy(disk), checkpoint).last_digest == digest


class TestRoll:
    def test_roll_that_begins_a_segment_survives_a_restart(self, disk: SimDisk, log: Log) -> None:
        log.roll(begins=True)
        log.roll(begins=True)
        checkpoint = log.sync()
        log = open_log(synced_copy(disk), checkpoint)
        append(log, 1)
        assert log.segment_range(8) == range(8, 9)
        assert offsets(log) == list(range(9))


CALLS: dict[str, Callable[[Log], object]] = {
    "append": lambda log: append(log, 1),
    "roll": lambda log: log.roll(),
    "trim": lambda log: log.trim(1),
    "remove_trimmed": lambda log: log.remove_trimmed(),
    "sync": lambda log: log.sync(),
    "read": lambda log: log.read(0, ALL),
    "read_bundle": lambda log: log.read_bundle(range(8), ALL),
    "find_timestamp": lambda log: log.find_timestamp(0),
    "segment_range": lambda log: log.segment_range(0),
    "generation_at": lambda log: log.generation_at(0),
    "mend": lambda log: log.mend(0, b""),
    "new_segment": lambda log: log.new_segment(SegmentName(0, 1)),
    "swap": lambda log: log.swap(log.sealed_segments()[0]),
}


class TestUnusable:
    @pytest.mark.parametrize("call", CALLS)
    def test_every_call_is_refused_after_a_failed_sync(
        self, disk: SimDisk, log: Log, call: str
    ) -> None:
        append(log, 1)
        disk.fail_after = 0
        with pytest.raises(OSError, match="Input/output"):
            log.sync()
        with pytest.raises(Poisoned):
            CALLS[call](log)

    def test_closed_log_refuses_an_append(self, log: Log) -> None:
        log.close()
        with pytest.raises(LogMisuse):
            append(log, 1)


class TestRead:
    def test_read_enters_no_segment_at_or_after_its_end(self, log: Log) -> None:
        assert [batch.base_offset for batch in log.read(1, ALL, end=3)] == [1, 2]
        cursor, batches = log.read_verified(VerifyCursor(), ALL, end=4)
        assert (cursor.offset, len(batches)) == (4, 4)

    def test_search_by_time_stays_within_the_log(self, log: Log) -> None:
        log.trim(1)
        for _ in range(2):  # the second search uses the cached times of segments
            assert [log.find_timestamp(time) for time in range(10)] == [1, *range(1, 9), 8]
        assert log.find_timestamp(0, 8) == 8
        with pytest.raises(OffsetOutOfRange):
            log.find_timestamp(0, 0)


class TestCompaction:
    def test_reader_sees_the_compacted_segment_instead_of_an_open_one(self, log: Log) -> None:
        assert offsets(log) == list(range(8))
        compact(log)
        assert offsets(log) == [4, 5, 6, 7]
        assert [log.generation_at(offset) for offset in (5, 6)] == [1, 0]

    def test_verification_resumes_after_a_compaction(self, log: Log) -> None:
        cursor, _ = log.read_verified(VerifyCursor(4), 0)
        at_end, _ = log.read_verified(cursor, ALL)
        compact(log)
        assert log.read_verified(cursor, ALL)[0].offset == 8
        assert log.read_verified(at_end, ALL)[1] == []

    @pytest.mark.parametrize("follows", ["appended batch", "compacted batch"])
    def test_append_after_a_compacted_segment_may_follow_either_version(
        self, disk: SimDisk, log: Log, follows: str
    ) -> None:
        digest = append(log, 1)[0].digest()
        log.roll(begins=True)
        compact(log)
        assert log.generation_at(8) == 1
        checkpoint = log.sync()
        log = open_log(disk, checkpoint)
        assert log.last_digest == digest
        cursor, batches = log.read_verified(VerifyCursor(), ALL)
        if follows == "compacted batch":
            digest = batches[-1].digest()
        log.append([batch_at(9, digest)])
        assert log.read_verified(cursor, ALL)[0].offset == 10
        checkpoint = log.sync()
        assert offsets(open_log(synced_copy(disk), checkpoint)) == [7, 8, 9]

    def test_batch_that_follows_neither_version_breaks_the_chain(self, log: Log) -> None:
        append(log, 1)
        log.roll(begins=True)
        compact(log)
        log.append([batch_at(9, b"x" * 16)])
        with pytest.raises(DamagedBatch) as caught:
            verified_batches(log)
        assert caught.value.offset == 9


class TestRepair:
    def test_repair_of_the_newest_batch_is_durable_and_restores_the_chain(
        self, disk: SimDisk, log: Log
    ) -> None:
        checkpoint, (newest,) = log.sync(), log.read(7, ALL)
        flip_bit(disk, store_path(FOLDER, 6), 2 * newest.size - 1)
        damage: list[DamagedBatch] = []
        log = Log.open(FOLDER, files=disk, vouched=checkpoint, on_damage=damage.append)
        assert [error.offset for error in damage] == [7]
        log.mend(7, bytes(newest.data))
        assert log.last_digest == newest.digest()
        assert offsets(open_log(synced_copy(disk), checkpoint)) == list(range(8))
