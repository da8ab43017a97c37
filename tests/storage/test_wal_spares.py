"""Segment files that the log has released, and reuses for later segments."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from cute_logger.storage.errors import Damaged
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.inspection.findings import Finding
from cute_logger.storage.inspection.wal_scan import WalScan
from cute_logger.storage.wal.frame import read_seed
from cute_logger.storage.wal.segment import list_segments, segment_path
from cute_logger.storage.wal.wal import Wal

from . import wals
from .memory_files import MemoryFile, MemoryFiles, PowerLost, keep_all, keep_nothing
from .wals import flush

pytestmark = pytest.mark.quick_core

FOLDER = "data/wal"
append = partial(wals.append, size=100)


def fill(wal: Wal, segments: int, *, term: int = 1) -> None:
    """Write three entries to each of `segments` segments of a log that rolls on every flush."""
    for _ in range(segments):
        append(wal, 3, term=term)
        flush(wal)


def spares(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.spare"))


def seed_of(path: str) -> int:
    file = OS_FILES.open(path)
    try:
        return read_seed(file)
    finally:
        file.close()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "wal"


def test_dropped_segment_file_is_recycled(folder: Path) -> None:
    wal = Wal.open(str(folder), segment_bytes_max=1)
    fill(wal, 4)
    wal.drop_before(5)()
    [spare] = spares(folder)
    inode, size = spare.stat().st_ino, spare.stat().st_size
    append(wal, 1, term=2)
    flush(wal)
    newest = Path(segment_path(str(folder), 5))
    assert (newest.stat().st_ino, newest.stat().st_size) == (inode, size)
    assert not spares(folder)
    expected = wal.load(wal.first_index, 10**6)()
    wal.close()
    assert newest.stat().st_size < size
    assert not [seen for seen in WalScan(OS_FILES, str(folder)).run() if isinstance(seen, Finding)]
    again = Wal.open(str(folder), after=4, after_term=1)
    assert again.load(again.first_index, 10**6)() == expected
    again.close()


def test_old_contents_of_a_recycled_file_are_not_recovered_after_a_kill(folder: Path) -> None:
    wal = Wal.open(str(folder), segment_bytes_max=1)
    fill(wal, 4)
    wal.drop_before(5)()
    append(wal, 1, term=2)
    flush(wal)
    [remark] = [seen for seen in WalScan(OS_FILES, str(folder)).run() if isinstance(seen, Finding)]
    assert not remark.is_damage
    again = Wal.open(str(folder), after=4, after_term=1)
    assert (again.last_index, again.last_term) == (13, 2)
    again.close()
    wal.close()


def test_old_contents_of_a_recycled_file_are_not_damage_once_sealed(folder: Path) -> None:
    wal = Wal.open(str(folder), segment_bytes_max=1)
    fill(wal, 4)
    wal.drop_before(5)()
    for _ in range(2):
        append(wal, 1, term=2)
        flush(wal)
    wal.close()
    path = Path(segment_path(str(folder), 6))
    path.write_bytes(b"no header")
    [damage] = [seen for seen in WalScan(OS_FILES, str(folder)).run() if isinstance(seen, Finding)]
    assert damage.path == str(path)


def test_no_spare_is_kept_when_its_contents_must_be_erased(folder: Path) -> None:
    wal = Wal.open(str(folder))
    for number in range(4):
        wal.append(wal.last_index + 1, 1, b"secret %d" % number)
        flush(wal)
        wal.roll()
    wal.drop_before(2)()
    assert len(spares(folder)) == 1
    wal.drop_before(5, reuses=False)()
    left = b"".join(path.read_bytes() for path in folder.iterdir())
    assert b"secret 2" not in left
    assert b"secret 3" in left, "the newest segment is never dropped"
    append(wal, 1)
    flush(wal)
    wal.drop_before(5, reuses=False)()
    assert not any(b"secret" in path.read_bytes() for path in folder.iterdir())
    wal.close()


def test_at_most_two_spares_are_kept(folder: Path) -> None:
    wal = Wal.open(str(folder), segment_bytes_max=1)
    fill(wal, 6)
    wal.drop_before(16)()
    assert list_segments(OS_FILES, str(folder)) == [6]
    assert len(spares(folder)) == 2
    fill(wal, 1)
    wal.drop_before(19)()
    assert len(spares(folder)) == 2
    wal.close()


def test_each_reuse_of_a_file_has_a_new_seed(folder: Path) -> None:
    wal = Wal.open(str(folder), segment_bytes_max=1)
    seeds: list[int] = []
    for _ in range(8):
        fill(wal, 1)
        wal.drop_before(wal.last_index)()
        seeds.append(seed_of(segment_path(str(folder), list_segments(OS_FILES, str(folder))[-1])))
    wal.close()
    assert len(set(seeds)) == 8
    assert not list(Path(folder).glob("*.new"))


def test_file_name_restored_by_a_power_loss_never_has_other_contents() -> None:
    """Entry 2 is truncated and written again, so recovery reads the segment that held it."""
    for steps in range(10):
        for choose in (keep_nothing, keep_all):
            disk = MemoryFiles()
            wal = Wal.open(FOLDER, files=disk, segment_bytes_max=1)
            fill(wal, 1)
            wal.truncate(2)
            fill(wal, 1, term=2)
            give_up = wal.drop_before(2)
            disk.steps_max = disk.steps + 1
            with pytest.raises(PowerLost):
                give_up()  # the file is renamed, the folder is not synced
            append(wal, 1, term=2)
            taken = wal.begin_flush()
            assert taken is not None
            disk.steps_max = disk.steps + steps
            try:
                taken.run()
                finished = True
            except PowerLost:
                finished = False
            assert finished == (steps >= 9)
            again = Wal.open(FOLDER, files=disk.crash(choose), after=1, after_term=1)
            assert again.term_at(2) == 2
            assert again.last_index >= (5 if finished else 4)


class _Racing(MemoryFiles):
    """A file system that runs an action as soon as the file `at` has been opened."""

    at = ""
    happens: Callable[[], None]

    def open(self, path: str, *, create: bool = False) -> MemoryFile:
        file = super().open(path, create=create)
        if path == self.at:
            self.at = ""
            self.happens()
        return file


def test_a_read_of_a_segment_that_is_written_over_returns_nothing() -> None:
    disk = _Racing()
    wal = Wal.open(FOLDER, files=disk, segment_bytes_max=1, cache_bytes_max=1)
    fill(wal, 3)
    load = wal.load(2, 10**6)

    def written_over() -> None:
        wal.drop_before(7)()
        fill(wal, 2, term=2)

    disk.at, disk.happens = segment_path(FOLDER, 1), written_over
    assert load() == []
    assert wal.first_index == 7


def test_a_bad_segment_that_is_still_part_of_the_log_is_damage() -> None:
    disk = MemoryFiles()
    wal = Wal.open(FOLDER, files=disk, segment_bytes_max=1, cache_bytes_max=1)
    fill(wal, 3)
    disk.contents(segment_path(FOLDER, 1))[-50] ^= 1
    load = wal.load(3, 10**6)
    with pytest.raises(Damaged):
        load()
