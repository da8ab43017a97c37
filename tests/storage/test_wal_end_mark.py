"""The end mark tells a log that has lost durable frames from one that a crash has torn."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from cute_logger.storage.errors import LogTooShort
from cute_logger.storage.inspection.findings import Finding
from cute_logger.storage.inspection.wal_scan import WalScan
from cute_logger.storage.mark_file import MarkFile
from cute_logger.storage.wal.end_mark import EndMark, LogEnd
from cute_logger.storage.wal.segment import segment_path
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.world.disk import SimDisk, SimFile, Stopped
from support.seeds import seeds

from .wals import append, flush

FOLDER, MARK = "/wal", "/log-end"


def new_disk(seed: int = 0) -> SimDisk:
    disk = SimDisk(Random(seed))
    disk.is_usable = True
    return disk


def mark_on(disk: SimDisk, disk_id: str = "disk") -> EndMark:
    return EndMark(MarkFile(disk, MARK), disk_id)


def opened(disk: SimDisk) -> Wal:
    wal = Wal.open(FOLDER, files=disk, segment_bytes_max=400, known_end=mark_on(disk).read())
    wal.record_ends_in(mark_on(disk))
    return wal


def write(disk: SimDisk, flushes: int) -> Wal:
    wal = opened(disk)
    for _ in range(flushes):
        append(wal, 1, size=64)
        flush(wal)
    return wal


def delete_newest_file(disk: SimDisk, end: LogEnd) -> None:
    disk.remove(segment_path(FOLDER, end.sequence))


def flip_last_write(disk: SimDisk, end: LogEnd) -> None:
    disk.find_file(segment_path(FOLDER, end.sequence)).rot(end.position - 1, b"\1")


def zero_last_writes(disk: SimDisk, end: LogEnd) -> None:
    disk.open(segment_path(FOLDER, end.sequence)).write_at(end.position - 150, [bytes(150)])


@pytest.mark.parametrize("damage", [delete_newest_file, flip_last_write, zero_last_writes])
def test_lost_end_is_reported_and_nothing_is_changed(damage) -> None:
    disk = new_disk()
    write(disk, 6)
    end = mark_on(disk).read()
    damage(disk, end)
    changes = disk.changes
    with pytest.raises(LogTooShort, match=f"{end.sequence}.wal"):
        opened(disk)
    assert disk.changes == changes + 1  # the sync of the folder's name
    findings = [each for each in WalScan(disk, FOLDER, end).run() if isinstance(each, Finding)]
    assert [finding.is_damage for finding in findings] == [True]
    assert 0 < Wal.open(FOLDER, files=disk).last_index < 6


def test_log_without_any_file_is_too_short() -> None:
    disk = new_disk()
    write(disk, 1)
    disk.remove_folder(FOLDER)
    with pytest.raises(LogTooShort, match="is missing"):
        opened(disk)


@pytest.mark.parametrize("seed", seeds(3))
def test_no_power_loss_makes_a_sound_log_too_short(seed: int) -> None:
    disk = new_disk(seed)
    for change in range(60):
        disk.stop_after = change % 30
        with suppress(Stopped):
            write(disk, 5)
        disk.lose_power()
        opened(disk)


def test_mark_is_never_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    wal = write(new_disk(), 1)
    synced: list[SimFile] = []
    monkeypatch.setattr(SimFile, "sync", lambda file: synced.append(file))
    append(wal, 1)
    flush(wal)
    assert len(synced) == 1


def test_mark_of_another_disk_id_is_void() -> None:
    disk = new_disk()
    write(disk, 1)
    assert mark_on(disk).read() > LogEnd()
    assert mark_on(disk, "renewed").read() == LogEnd()


def test_corrupt_mark_is_void() -> None:
    disk = new_disk()
    write(disk, 1)
    disk.open(MARK).write_at(18, [b"\1"])
    assert mark_on(disk).read() == LogEnd()


def test_failed_write_of_the_mark_fails_no_flush(caplog: pytest.LogCaptureFixture) -> None:
    disk = new_disk()
    wal = write(disk, 1)
    append(wal, 1)
    disk.fail_after = 2  # the log's write and its fsync succeed
    flush(wal)
    assert wal.durable_index == 2
    assert "cannot record how far the log has got" in caplog.text
    assert opened(disk).last_index == 2
