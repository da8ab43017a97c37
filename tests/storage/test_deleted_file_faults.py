"""A power loss, a disk error or a full disk at each step of writing a deleted file again."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from cute_logger.storage.segments.store_pool import StorePool
from cute_logger.storage.wal.segment import list_segments
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped

pytestmark = pytest.mark.slow

FOLDER = "/data/files"
STEPS = range(8)
"""Numbers of changes to the disk before a fault. The last one lets a restoration complete."""


def new_disk(seed: int = 0) -> SimDisk:
    disk = SimDisk(Random(seed))
    disk.is_usable = True
    disk.make_folder(FOLDER)
    return disk


def delete_folder(disk: SimDisk) -> None:
    disk.remove_folder(FOLDER)
    disk.sync_folder("/data")


def append(wal: Wal) -> None:
    wal.append(wal.last_index + 1, 1, b"entry" * 1_000)
    flush = wal.begin_flush()
    assert flush is not None
    flush.run()
    wal.end_flush(flush)


def deleted_log(disk: SimDisk) -> Wal:
    """Return a log with a vote and two entries, one from after its deletion."""
    wal = Wal.open(FOLDER, files=disk)
    wal.set_hard_state(1, "n2")
    append(wal)
    delete_folder(disk)
    append(wal)
    return wal


@pytest.mark.parametrize("step", STEPS)
def test_power_loss_leaves_the_whole_log_or_none(step: int) -> None:
    for seed in range(10):
        disk = new_disk(seed)
        wal = deleted_log(disk)
        disk.stop_after = step
        is_restored = False
        with suppress(Stopped):
            is_restored = wal.rewrite_segment(1)()
        assert is_restored or step < STEPS[-1]
        disk.lose_power()
        if is_restored or (disk.exists(FOLDER) and list_segments(disk, FOLDER)):
            wal = Wal.open(FOLDER, files=disk)
            assert (wal.last_index, wal.vote) == (2, "n2")


@pytest.mark.parametrize("step", STEPS)
def test_log_that_is_restored_after_a_disk_error_is_durable(step: int) -> None:
    for seed in range(10):
        disk = new_disk(seed)
        wal = deleted_log(disk)
        disk.fail_after = step
        with suppress(OSError):  # the node would exit
            assert wal.rewrite_segment(1)() or wal.rewrite_segment(1)()
            disk.lose_power()
            assert Wal.open(FOLDER, files=disk).last_index == 2


def test_copy_that_does_not_fit_is_not_begun() -> None:
    """The copy would use up the ballast, and the next write to the log could then end the node."""
    disk = new_disk()
    wal = deleted_log(disk)
    disk.make_folder(FOLDER)
    disk.room_bytes = 5_000
    changes = disk.changes
    assert not wal.rewrite_segment(1)()
    assert disk.changes == changes


@pytest.mark.parametrize("step", STEPS)
def test_segment_that_is_restored_after_a_disk_error_is_durable(step: int) -> None:
    path = f"{FOLDER}/0.log"
    for seed in range(10):
        disk = new_disk(seed)
        pool = StorePool(disk, 4)
        pool.open(path, create=True).write_at(0, [b"records"])
        (store,) = pool.open_stores()
        delete_folder(disk)
        disk.fail_after = step
        for _ in range(2):
            with suppress(OSError):
                pool.restore_if_deleted(store)
        try:
            pool.check_syncs()
        except OSError:
            continue  # no checkpoint is saved
        disk.lose_power()
        assert disk.open(path).read_at(0, 100) == b"records"
