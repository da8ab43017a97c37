"""The files of the write-ahead log, also when another program adds, removes or replaces some."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cute_logger.storage.errors import Poisoned
from cute_logger.storage.wal.segment import segment_path
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk

from .disks import new_disk, read_file, synced_copy
from .wals import append, flush, indexes

pytestmark = pytest.mark.quick_core

FOLDER = "/wal"


@pytest.fixture
def disk() -> SimDisk:
    return new_disk()


@pytest.fixture
def wal(disk: SimDisk) -> Wal:
    """Return a log of three segments with two entries each."""
    wal = Wal.open(FOLDER, files=disk, cache_bytes_max=0)
    for _ in range(3):
        wal.roll()
        append(wal, 2)
        flush(wal)
    return wal


@pytest.mark.parametrize("removed", [[], [1], [3], [2, 3]])
def test_removed_segments_are_found(disk: SimDisk, wal: Wal, removed: list[int]) -> None:
    for sequence in removed:
        disk.remove(segment_path(FOLDER, sequence))
    assert wal.find_lost()() == removed


def test_dropped_segments_are_not_lost(wal: Wal) -> None:
    wal.drop_before(5)()
    assert wal.find_lost()() == []


def test_older_copy_of_the_newest_segment_counts_as_lost(disk: SimDisk, wal: Wal) -> None:
    path = segment_path(FOLDER, 3)
    older = read_file(disk, path)
    append(wal, 1)
    flush(wal)
    disk.remove(path)
    disk.open(path, create=True).write_at(0, [older])
    assert wal.find_lost()() == [3]


def test_restored_segment_is_durable_and_receives_later_entries(disk: SimDisk, wal: Wal) -> None:
    disk.remove(segment_path(FOLDER, 3))
    disk.sync_folder(FOLDER)
    assert wal.rewrite_segment(3)()
    append(wal, 1)
    flush(wal)
    assert indexes(Wal.open(FOLDER, files=synced_copy(disk))) == [1, 2, 3, 4, 5, 6, 7]


def test_sealed_segment_is_not_restored_from_the_newest(disk: SimDisk, wal: Wal) -> None:
    disk.remove(segment_path(FOLDER, 2))
    assert not wal.rewrite_segment(2)()
    assert wal.find_lost()() == [2]


def test_emptied_segment_is_not_restored(disk: SimDisk, wal: Wal) -> None:
    disk.open(segment_path(FOLDER, 3)).truncate(0)
    assert not wal.rewrite_segment(3)()
    assert wal.find_lost()() == [3]


def test_segment_is_not_restored_after_a_failed_flush(disk: SimDisk, wal: Wal) -> None:
    append(wal, 1)
    disk.fail_after = 1
    with pytest.raises(OSError, match="Input/output"):
        flush(wal)
    disk.remove(segment_path(FOLDER, 3))
    assert not wal.rewrite_segment(3)()
    with pytest.raises(Poisoned):
        wal.begin_flush()


def test_roll_continues_in_a_removed_folder(disk: SimDisk, wal: Wal) -> None:
    disk.remove_folder(FOLDER)
    disk.sync_folder("/")
    wal.drop_before(3)()
    wal.roll()
    append(wal, 1)
    flush(wal)
    assert indexes(Wal.open(FOLDER, files=synced_copy(disk), after=6, after_term=1)) == [7]


def test_last_index_of_a_segment_is_known_once_it_is_sealed(wal: Wal) -> None:
    assert [wal.last_index_through(sequence) for sequence in (1, 2, 3)] == [2, 4, None]
    wal.roll()
    wal.vouch()
    flush(wal)
    assert wal.last_index_through(3) == 6


@pytest.mark.parametrize("index", [3, 6])
def test_forgotten_entries_are_never_read_again(wal: Wal, index: int) -> None:
    wal.forget_through(index)
    wal.forget_through(1)
    wal.drop_before(3)()
    assert (wal.first_index, wal.term_at(index)) == (index + 1, 1)
    with pytest.raises(ValueError, match="was removed"):
        wal.load(index, 1000)


def test_file_with_a_short_number_is_not_taken_for_the_newest_segment(
    disk: SimDisk, wal: Wal
) -> None:
    wal.close()
    disk.open(f"{FOLDER}/9.wal", create=True)
    assert indexes(Wal.open(FOLDER, files=disk)) == [1, 2, 3, 4, 5, 6]


def test_drop_without_reuse_also_removes_earlier_spares(disk: SimDisk, wal: Wal) -> None:
    wal.drop_before(3)()
    wal.drop_before(5, reuses=False)()
    assert synced_copy(disk).listdir(FOLDER) == [f"{3:020d}.wal"]


def test_second_close_does_not_cut_the_entries_of_a_later_writer(disk: SimDisk, wal: Wal) -> None:
    wal.close()
    later = Wal.open(FOLDER, files=disk)
    append(later, 1)
    flush(later)
    wal.close()
    assert Wal.open(FOLDER, files=disk).last_index == 7


def test_folder_may_be_a_bare_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Wal.open("wal").close()
    assert (tmp_path / segment_path("wal", 1)).exists()


def test_rolls_and_restorations_leave_no_file_open(tmp_path: Path) -> None:
    """A node that leaks a descriptor for each segment stops at the limit of open files."""
    before = len(os.listdir("/dev/fd"))
    wal = Wal.open(str(tmp_path))
    for _ in range(2):
        wal.roll()
        append(wal, 1)
        flush(wal)
    os.remove(segment_path(str(tmp_path), 2))
    assert wal.rewrite_segment(2)()
    wal.close()
    assert len(os.listdir("/dev/fd")) <= before
