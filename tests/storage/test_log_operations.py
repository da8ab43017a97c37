"""A node's log: what trims, failures, compaction and repairs leave for its readers."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from cute_logger.storage import (
    DamagedBatch,
    LogState,
    OffsetOutOfRange,
    Poisoned,
    Record,
    build_batch,
    compact,
    encode_records,
)
from cute_logger.storage.batches.codec import CODEC_REFERENCE, CODEC_ZSTD, compress
from cute_logger.storage.batches.segment_reference import reference_body
from cute_logger.storage.deleted_files import create_zeroed
from cute_logger.storage.errors import LogMisuse
from cute_logger.storage.log.log import Log
from cute_logger.storage.log.verify import VerifyCursor
from cute_logger.storage.segments.names import SegmentName, segment_names, store_path
from cute_logger.storage.segments.sealed import Compacted, SealedSegment
from cute_logger.testing.sim.engine.world.disk import SimDisk

from .disks import flip_bit, new_disk, read_file, synced_copy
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


def append_compressed(log: Log) -> None:
    offset = log.log_end_offset
    codec, body = compress(CODEC_ZSTD, encode_records([Record(b"%1000d" % offset)]))
    assert codec == CODEC_ZSTD
    batch = build_batch(
        body,
        count=1,
        base_offset=offset,
        timestamp=offset,
        max_timestamp=offset,
        chain=log.last_digest,
        codec=codec,
    )
    log.append([batch])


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
        assert log.read_bundle(range(8), ALL) is None
        assert offsets(log) == [7]
        log.keeps_trimmed = False
        log.trim(7)
        assert log.first_offset == 6

    def test_trim_to_the_end_does_not_seal_the_newest_segment(self, log: Log) -> None:
        log.trim(8)
        append(log, 1)
        assert log.segment_range(8) == range(6, 9)

    def test_broken_chain_is_not_blamed_on_a_trimmed_batch(self, log: Log) -> None:
        log.roll()
        log.append([batch_at(8, b"x" * 16)])
        cursor, _ = log.read_verified(VerifyCursor(), ALL, end=8)
        log.trim(8)
        with pytest.raises(DamagedBatch) as caught:
            log.read_verified(cursor, ALL)
        assert caught.value.offset == 8

    def test_broken_chain_is_blamed_on_the_first_batch_if_it_precedes_the_break(
        self, disk: SimDisk
    ) -> None:
        log = open_log(disk)
        append(log, 1)
        log.append([batch_at(1, b"x" * 16)])
        with pytest.raises(DamagedBatch) as caught:
            verified_batches(log)
        assert caught.value.offset == 0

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

    def test_read_ends_with_a_reference(self, log: Log) -> None:
        reference = build_batch(
            reference_body(1, 0),
            count=0,
            span=5,
            base_offset=8,
            timestamp=8,
            max_timestamp=8,
            codec=CODEC_REFERENCE,
        )
        log.roll()
        log.append([reference])
        log.roll()
        append(log, 1)
        assert [batch.base_offset for batch in log.read(7, ALL)] == [7, 8]

    def test_no_bundle_begins_at_the_log_end(self, log: Log) -> None:
        log.roll()
        assert log.read_bundle(range(8, 20), ALL) is None

    def test_records_of_plain_and_compressed_batches_are_read_once_each(
        self, disk: SimDisk
    ) -> None:
        log = Log.open(FOLDER, files=disk)
        # The long run of compressed batches fills more than half of the largest read.
        for plain, compressed in [(60, 1), (5, 1500), (60, 1)]:
            append(log, plain)
            for _ in range(compressed):
                append_compressed(log)
        assert offsets(log) == list(range(1627))

    @pytest.mark.parametrize("newest", ["active", "sealed", "empty"])
    def test_search_by_time_stays_within_the_log(self, log: Log, newest: str) -> None:
        if newest != "active":
            log.roll(begins=newest == "empty")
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
        assert log.size_bytes == sum(size for _, size in log.sync().segments)

    def test_compacted_segment_is_durable_and_replaces_the_old_ones_without_a_checkpoint(
        self, disk: SimDisk
    ) -> None:
        log = open_log(disk)
        newest = append(log, 8)[-1]
        log.sync()
        compact(log)
        assert log.last_digest == newest.digest()
        after_power_loss = synced_copy(disk)
        assert offsets(open_log(after_power_loss)) == [4, 5, 6, 7]
        assert stored(after_power_loss) == [base for base, _ in log.sync().segments]

    def test_search_by_time_finds_the_records_of_a_merged_segment(self, log: Log) -> None:
        assert log.find_timestamp(5) == 5
        log.set_segment_bytes_max(ALL)  # so that the segments are merged
        compact(log)
        assert log.segment_range(0) == range(6)
        assert log.find_timestamp(5) <= 5

    def test_verification_resumes_after_a_compaction(self, log: Log) -> None:
        cursor, _ = log.read_verified(VerifyCursor(4), 0)
        at_end, _ = log.read_verified(cursor, ALL)
        log.set_segment_bytes_max(ALL)  # so that the segments are merged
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
        assert (log.generation_at(8), log.last_digest) == (1, digest)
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

    def test_append_after_an_unchanged_batch_does_not_invalidate_a_merge_in_flight(
        self, log: Log
    ) -> None:
        digest, copy = log.last_digest, log.read(6, ALL)
        log.roll(begins=True)
        writer = log.new_segment(SegmentName(6, 1))
        writer.append(copy)
        writer.finish(digest)
        log.swap(SealedSegment(6, 8, writer.size, 1, Compacted(6, 1, digest, digest)))
        swaps = log.swaps
        append(log, 1)
        assert log.swaps == swaps

    def test_batch_that_follows_neither_version_breaks_the_chain(self, log: Log) -> None:
        append(log, 1)
        log.roll(begins=True)
        compact(log)
        log.append([batch_at(9, b"x" * 16)])
        with pytest.raises(DamagedBatch) as caught:
            verified_batches(log)
        assert caught.value.offset == 9


class ReplicaDisk(SimDisk):
    """The disk of a node that can get a lost segment from its peers."""

    def replace_lost(self, path: str, size: int) -> bool:
        create_zeroed(self, path, size)
        return True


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

    @pytest.mark.parametrize("predecessor", ["trimmed", "damaged"])
    def test_first_batch_of_a_segment_is_repaired_without_its_predecessor(
        self, disk: SimDisk, log: Log, predecessor: str
    ) -> None:
        (copy,) = log.read(3, 0)
        flip_bit(disk, store_path(FOLDER, 3), copy.size - 1)
        if predecessor == "trimmed":
            log.trim(3)
        else:
            flip_bit(disk, store_path(FOLDER, 0), 3 * copy.size - 1)
        log = open_log(disk, log.sync())
        log.mend(3, bytes(copy.data))
        assert log.read(3, 0) == [copy]

    def test_deleted_segment_is_reported_as_damage_and_can_be_repaired(self) -> None:
        disk = ReplicaDisk(Random(0))
        disk.is_usable = True
        log = open_log(disk, LogState())
        append(log, 4)
        log = open_log(disk, log.sync())
        copy = read_file(disk, store_path(FOLDER, 0))
        disk.remove(store_path(FOLDER, 0))
        with pytest.raises(DamagedBatch):
            log.read(0, ALL)
        log.mend(0, copy)
        assert offsets(log) == [0, 1, 2, 3]
