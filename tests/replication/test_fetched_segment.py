"""A compacted segment that a node fetches from a peer."""

from __future__ import annotations

from pathlib import Path

from cute_logger.replication.state.segment_table import SegmentRow
from cute_logger.replication.streams.compaction.fetched_segment import FetchedSegment
from cute_logger.replication.streams.compaction.merging import Outcome
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.storage import Log, Record, compact
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import DataFolder


def test_fetched_segment_waits_until_the_segments_that_it_replaces_are_sealed(
    tmp_path: Path,
) -> None:
    """A node's files lag behind its list of segments; an early swap would corrupt the stream."""
    with Log.open(str(tmp_path / "peer")) as peer:
        batches = []
        for number in range(3):
            batches.append(peer.append_records([Record(b"%d" % number, b"key")], timestamp=1))
            peer.roll(begins=True)
        compact(peer)
        (made,) = peer.sealed_segments()
        data = (tmp_path / "peer" / f"{0:020d}-{made.generation}.log").read_bytes()
    assert made.seam is not None
    ends = made.seam.digest, made.seam.bridge
    row = SegmentRow(0, 3, len(data), 1, 1, made.generation, 1, *ends)

    with (
        DataFolder.open(str(tmp_path / "n1"), "n1") as folder,
        StreamFiles(folder, OS_FILES) as files,
    ):
        files.create(1)
        log = files.log(1)
        assert log is not None
        for batch in batches:
            assert FetchedSegment(files, 1, row).add(data) is Outcome.WAITS
            log.append([batch])
            assert FetchedSegment(files, 1, row).add(data) is Outcome.WAITS
            log.roll(begins=True)
        assert FetchedSegment(files, 1, row).add(data) is Outcome.DONE
        assert [(each.offset, each.value) for each in log.records()] == [(2, b"2")]
