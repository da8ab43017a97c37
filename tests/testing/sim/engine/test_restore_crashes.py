"""`cute backup restore`, interrupted at each change that it makes to the disk. Either no node
starts with the folder and the command can be retried, or the whole backup is restored."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from cute_logger.commands.backup import catalog
from cute_logger.commands.backup.catalog import Backup, SegmentPiece
from cute_logger.commands.backup.location import BackupLocation, Folder
from cute_logger.commands.backup.progress import NO_PROGRESS
from cute_logger.commands.backup.restoring import build
from cute_logger.replication.engine.recovery.forced_recovery import EVENTS
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.storage.errors import WrongFormat
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import RESTORING_NAME
from cute_logger.storage.segments.names import store_path
from cute_logger.testing.sim.engine.world.disk import SimDisk, Stopped
from support.backups import newest_backup
from support.checkpoints import log_states
from support.installs import CONFIG, THERE, grown, read_all, values

CLUSTER = {name: (name, 1) for name in ("n1", "n2", "n3")}
OLD = "0" * 32


@pytest.fixture
def place(tmp_path: Path) -> BackupLocation:
    """A location with a backup of a node that has applied `THERE` entries."""
    disk, node = grown(0, THERE)
    place = Folder(str(tmp_path))
    path = checkpoint.path_in(node.folder.path)
    pieces, size = [], 0
    for stream, log in log_states(checkpoint.read(disk, path)).items():
        for name in log.names():
            data = read_all(disk, store_path(node.folder.stream_folder(stream), *name))
            label = SegmentPiece(stream, name, 0, len(data)).label(OLD)
            pieces.append(catalog.write_with_digest(place, label, data))
            size += len(data)
    state = catalog.write_with_digest(
        place, f"{OLD}/checkpoints/{THERE:020d}", read_all(disk, path)
    )
    catalog.save_manifest(place, Backup(1, OLD, THERE, 0, state, pieces, {"s": THERE - 1}, size))
    return place


def restore(place: BackupLocation, disk: SimDisk) -> None:
    build(place, newest_backup(place, OLD), "/data", "n1", CLUSTER, NO_PROGRESS, files=disk)


def is_whole(disk: SimDisk) -> bool:
    node = open_folder(CONFIG, disk)
    found = values(node)
    node.close()
    expected = [b"%06d" % number * 200 for number in range(2, THERE + 1)]
    return found == expected and EVENTS in node.machine.streams


def stops(place: BackupLocation, disk: SimDisk, change: int, *, power: bool) -> bool:
    """Restore, stopping after `change` disk changes; return whether the restore was interrupted."""
    disk.stop_after = change
    has_stopped = False
    try:
        restore(place, disk)
    except Stopped:
        has_stopped = True
    if power:
        disk.lose_power()
    disk.end_process()
    return has_stopped


@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
def test_interrupted_restore_yields_all_of_the_backup_or_nothing(
    place: BackupLocation, power: bool
) -> None:
    change, is_refused, has_stopped = 0, set(), True
    while has_stopped:
        rng = Random(change)
        disk = SimDisk(rng)
        disk.is_usable = True
        has_stopped = stops(place, disk, change, power=power)
        is_there = disk.exists("/data/format")
        assert is_there or has_stopped
        if not is_there:
            if disk.exists(f"/data/{RESTORING_NAME}"):
                with pytest.raises(WrongFormat):
                    open_folder(CONFIG, disk)
                disk.end_process()
            # The next attempt removes what is left of this one, and may be ended as well.
            if stops(place, disk, rng.randrange(40), power=power):
                restore(place, disk)
                disk.end_process()
        assert is_whole(disk), f"stopped at change {change}"
        is_refused.add(not is_there)
        change += 1
    assert change > 50
    assert is_refused == {False, True}
