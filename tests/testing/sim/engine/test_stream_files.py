"""Data and file names that a checkpoint records as durable survive a power loss."""

from __future__ import annotations

from random import Random

import pytest

from cute_logger.replication.state.disk_backlog import UnwrittenChanges
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.log.state import LogState
from cute_logger.testing.sim.engine.world.disk import SimDisk

BATCH = build_batch(b"", count=1, base_offset=0, timestamp=0, max_timestamp=0)


@pytest.mark.parametrize("is_leftover", [False, True])
def test_a_new_stream_is_durable_also_in_a_folder_that_an_earlier_process_made(
    is_leftover: bool,
) -> None:
    disk = SimDisk(Random(1))
    disk.is_usable = True
    folder = DataFolder.open("/data", "n1", files=disk)
    if is_leftover:
        disk.make_folder(folder.stream_folder(7))
    with StreamFiles(folder, disk) as streams:
        streams.open({}, keeps_others=True)
        streams.create(7)
        unwritten = UnwrittenChanges()
        unwritten.runs.append([BATCH])
        streams.write({7: unwritten})
        states = streams.sync()

    after = disk.synced_only(without="")
    with StreamFiles(folder, after) as streams:
        streams.open(states, keeps_others=False)
        assert streams.detected_damage == []
        assert [batch.data for batch in streams.read(7, 0, 1000)] == [BATCH.data]


@pytest.mark.parametrize("count", [0, 1])
def test_a_segment_that_was_missing_is_durable_once_a_later_process_has_written_to_it(
    count: int,
) -> None:
    """A segment's file can be missing: snapshots omit empty segments, and files can be lost."""
    disk = SimDisk(Random(1))
    disk.is_usable = True
    folder = DataFolder.open("/data", "n1", files=disk)
    disk.make_folder(folder.stream_folder(7))
    disk.sync_folder(folder.streams_folder)
    vouched = {7: LogState(0, count, ((0, count * BATCH.size),))}
    with StreamFiles(folder, disk) as streams:
        streams.open(vouched, keeps_others=False)
    with StreamFiles(folder, disk) as streams:
        streams.open(vouched, keeps_others=False)
        unwritten = UnwrittenChanges()
        newest = build_batch(b"", count=1, base_offset=count, timestamp=0, max_timestamp=0)
        unwritten.runs[-1].append(newest)
        streams.write({7: unwritten})
        streams.sync()

    stored = disk.synced_only(without="").find_file(f"{folder.stream_folder(7)}/{0:020d}.log")
    assert stored is not None
    assert stored.read(count * BATCH.size, BATCH.size) == newest.data
