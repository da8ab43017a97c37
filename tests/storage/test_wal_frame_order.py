"""Recovery and reads accept a frame only where it can follow, whatever its checksum says."""

from __future__ import annotations

import msgspec
import pytest

from cute_logger.storage.errors import Damaged
from cute_logger.storage.wal.frame import (
    FRAME_HEADER_SIZE,
    PAYLOAD_BYTES_MAX,
    FrameKind,
    WalFrameEncoder,
    WalFrameReader,
    frame_size,
    read_seed,
)
from cute_logger.storage.wal.segment import WalWriter, first_header, segment_path
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk

from .disks import flip_bit, new_disk
from .wals import append, entries, flush, indexes

pytestmark = pytest.mark.quick_core

FOLDER = "/wal"
PATH = segment_path(FOLDER, 1)
PAYLOAD = bytes(10)
"""A payload of the size that `append` writes."""


@pytest.fixture
def disk() -> SimDisk:
    """Return a disk with a closed log of the entries 1 to 3."""
    disk = new_disk()
    wal = Wal.open(FOLDER, files=disk)
    append(wal, 3)
    flush(wal)
    wal.close()
    return disk


def write_frame(disk: SimDisk, position: int, kind: FrameKind, index: int, seed: int = 0) -> None:
    """Write a frame with a valid checksum, and by default with the file's own seed."""
    file = disk.open(PATH)
    encoder = WalFrameEncoder(seed or read_seed(file), position=position, known_durable=position)
    encoder.add(kind, index, 1, PAYLOAD)
    file.write_at(position, encoder.buffers())


@pytest.mark.parametrize(
    ("kind", "index"),
    [
        (FrameKind.ENTRY, 3),
        (FrameKind.ENTRY, 5),
        (FrameKind.TRUNCATE, 0),
        (FrameKind.TRUNCATE, 4),
        (FrameKind.SEGMENT, 4),
    ],
)
def test_frame_that_cannot_follow_is_damage_and_not_a_torn_end(
    disk: SimDisk, kind: FrameKind, index: int
) -> None:
    write_frame(disk, disk.open(PATH).size(), kind, index)
    with pytest.raises(Damaged, match="cannot follow"):
        Wal.open(FOLDER, files=disk)


def test_next_entry_from_an_earlier_use_of_the_file_is_not_recovered(disk: SimDisk) -> None:
    file = disk.open(PATH)
    other_seed = 2 if read_seed(file) == 1 else 1
    write_frame(disk, file.size(), FrameKind.ENTRY, 4, other_seed)
    assert indexes(Wal.open(FOLDER, files=disk)) == [1, 2, 3]


@pytest.mark.parametrize(("kind", "index"), [(FrameKind.ENTRY, 2), (FrameKind.TRUNCATE, 3)])
def test_read_from_disk_refuses_another_frame_in_place_of_an_entry(
    disk: SimDisk, kind: FrameKind, index: int
) -> None:
    wal = Wal.open(FOLDER, files=disk, cache_bytes_max=0)
    write_frame(disk, disk.open(PATH).size() - frame_size(len(PAYLOAD)), kind, index)
    with pytest.raises(Damaged, match="expected entry 3"):
        entries(wal)


def test_segment_that_does_not_continue_its_predecessor_is_damage(disk: SimDisk) -> None:
    end = disk.open(PATH).size()
    wal = Wal.open(FOLDER, files=disk)
    wal.roll()
    wal.vouch()
    flush(wal)
    write_frame(disk, end - frame_size(len(PAYLOAD)), FrameKind.HARD_STATE, 0)
    with pytest.raises(Damaged, match="inconsistent with the previous segment"):
        Wal.open(FOLDER, files=disk)


@pytest.mark.parametrize(
    "extent",
    [(1, 1, 200, 300), (4, 1, 200, 300), (2, 2, 200, 300), (2, 1, 200, 200)],
    ids=["overlaps", "after the end", "in its own file", "empty"],
)
def test_header_that_misplaces_entries_is_damage(extent: tuple[int, int, int, int]) -> None:
    disk = new_disk()
    disk.make_folder(FOLDER)
    header = msgspec.structs.replace(
        first_header(0, 0), sequence=2, last_index=3, extents=((1, 1, 100, 200), extent)
    )
    WalWriter.create(disk, FOLDER, header)
    with pytest.raises(Damaged, match="header is inconsistent"):
        Wal.open(FOLDER, files=disk, after=3)


def test_damage_in_the_last_entry_is_not_cut_once_a_later_frame_vouches_for_it(
    disk: SimDisk,
) -> None:
    end = disk.open(PATH).size()
    wal = Wal.open(FOLDER, files=disk)
    wal.vouch()
    flush(wal)
    flip_bit(disk, PATH, end - frame_size(len(PAYLOAD)))
    with pytest.raises(Damaged, match="marks as durable"):
        Wal.open(FOLDER, files=disk)


@pytest.mark.parametrize("shift", [-16, -8, 0])
def test_damage_is_not_cut_wherever_the_rest_of_its_flush_begins(disk: SimDisk, shift: int) -> None:
    """The search for a durable mark reads 256 KiB at a time, and must go on past entry 5."""
    damaged_at = disk.open(PATH).size()
    wal = Wal.open(FOLDER, files=disk)
    append(wal, 1, size=256 * 1024 + shift - FRAME_HEADER_SIZE)
    append(wal, 1)
    flush(wal)
    wal.vouch()
    flush(wal)
    wal.close()
    flip_bit(disk, PATH, damaged_at)
    with pytest.raises(Damaged, match="marks as durable"):
        Wal.open(FOLDER, files=disk)


def test_entry_larger_than_the_read_window_is_recovered_and_read(disk: SimDisk) -> None:
    wal = Wal.open(FOLDER, files=disk)
    append(wal, 1, size=300_000)
    flush(wal)
    written = entries(wal)
    wal.close()
    assert entries(Wal.open(FOLDER, files=disk, cache_bytes_max=0)) == written


def test_entry_of_the_largest_size_is_accepted_and_can_be_read() -> None:
    payload = bytes(PAYLOAD_BYTES_MAX)
    Wal.open(FOLDER, files=new_disk()).append(1, 1, payload)

    encoder = WalFrameEncoder(1, position=0, known_durable=0)
    encoder.add(FrameKind.ENTRY, 1, 1, payload)
    assert WalFrameReader(BytesFile(b"".join(encoder.buffers())), 1, position=0).next()


class BytesFile:
    """A file that is read without a copy of its contents."""

    def __init__(self, data: bytes) -> None:
        self._data = memoryview(data)

    def size(self) -> int:
        return len(self._data)

    def read_at(self, position: int, length: int) -> memoryview:
        return self._data[position : position + length]


def test_read_from_disk_with_any_limit_returns_consecutive_entries(disk: SimDisk) -> None:
    """A small entry in the next segment must not take the room that a large one did not fit."""
    wal = Wal.open(FOLDER, files=disk, cache_bytes_max=0)
    wal.vouch()
    append(wal, 1, size=200)
    flush(wal)
    wal.roll()
    append(wal, 1)
    flush(wal)
    for bytes_max in range(0, 480, 8):
        for start in range(1, 6):
            loaded = [entry.index for entry in wal.load(start, bytes_max)()]
            assert loaded == list(range(start, start + max(1, len(loaded))))
