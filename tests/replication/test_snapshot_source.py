"""Serving a snapshot from a slow disk, and with a segment that compaction has replaced."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from cute_logger.replication.raft.messages import SnapshotRead
from cute_logger.replication.runtime import clock
from cute_logger.replication.runtime.runtime import Jobs
from cute_logger.replication.streams.disk.holds import Holds
from cute_logger.replication.streams.disk.stream_files import StreamFiles
from cute_logger.replication.streams.snapshots.source import (
    IDLE_S,
    PinnedCheckpoint,
    SegmentSource,
    SnapshotSource,
)
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.record import Record, encode_records
from cute_logger.storage.filesystem import OS_FILES
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.segments.names import store_path
from support.in_turn import AtOnce

INDEX = 5
READ = SnapshotRead(1, INDEX, 7, 0, 0, 100, 2)


class Source:
    def __init__(self, folder: DataFolder) -> None:
        self.renewed = 0
        self.answers: list[bytes | None] = []
        self.source = SnapshotSource(
            OS_FILES,
            folder,
            SegmentSource(OS_FILES, folder, StreamFiles(folder, OS_FILES)),
            Jobs(AtOnce(), lambda step, *args: step(*args)),
            self._renew,
            lambda stream_id, damage: pytest.fail("nobody can mend it"),
        )
        checkpoint = OS_FILES.open(f"{folder.path}/checkpoint", create=True)
        self.source.pinned = PinnedCheckpoint(INDEX, 1, 10, checkpoint)

    def _renew(self) -> None:
        self.renewed += 1

    def read(self) -> bytes | None:
        self.source.serve("n2", READ, self.answers.append)
        return self.answers.pop()


@pytest.fixture
def source(tmp_path: Path) -> Iterator[Source]:
    with DataFolder.open(str(tmp_path), "n1") as folder:
        yield Source(folder)


@pytest.fixture
def replaced(source: Source, tmp_path: Path) -> Path:
    """A segment of two batches that is no longer part of any log."""
    folder = tmp_path / "streams" / "0000000007"
    folder.mkdir()
    body = encode_records([Record(b"value", key=b"key")])
    path = Path(store_path(str(folder), 0, 2))
    batches = [
        build_batch(body, count=1, base_offset=at, timestamp=1, max_timestamp=1) for at in (0, 1)
    ]
    path.write_bytes(b"".join(bytes(batch.data) for batch in batches))
    return path


def test_replaced_segment_is_sent_while_intact(source: Source, replaced: Path) -> None:
    assert source.read() == replaced.read_bytes()[:100]
    assert source.renewed == 0


def test_damaged_replaced_segment_triggers_a_newer_snapshot(source: Source, replaced: Path) -> None:
    """A follower would fetch and refuse it forever, because no node can repair it."""
    data = bytearray(replaced.read_bytes())
    data[-1] ^= 1
    replaced.write_bytes(data)
    assert source.read() is None
    assert source.renewed == 1
    assert source.source.pinned is None


@pytest.fixture
def queued(monkeypatch: pytest.MonkeyPatch) -> list:
    """The disk jobs, which run only when the test calls them."""
    jobs, run = [], Jobs.run
    monkeypatch.setattr(Jobs, "run", lambda *arguments: jobs.append(partial(run, *arguments)))
    return jobs


def test_resent_request_is_read_once_for_each_peer(source, replaced, queued) -> None:
    for peer in ("n2", "n2", "n3", "n2"):
        source.source.serve(peer, READ, source.answers.append)
    while queued:
        queued.pop()()
    assert source.answers == [replaced.read_bytes()[:100]] * 2
    source.source.serve("n2", READ, source.answers.append)  # the response was lost
    assert queued


def test_waiting_for_the_disk_is_not_idleness(source, replaced, queued, monkeypatch) -> None:
    snapshots, pinned, now = source.source, source.source.pinned, [0.0]
    monkeypatch.setattr(clock, "now", lambda: now[0])

    def begin(self: Holds, hold_id: str):
        yield from ()
        return pinned

    monkeypatch.setattr(Holds, "begin", begin)
    monkeypatch.setattr(Holds, "__contains__", lambda self, hold_id: True)
    snapshots.pinned = None
    for step in (snapshots.pin, partial(snapshots.serve, "n2", READ, source.answers.append)):
        step()
        now[0] += IDLE_S + 1
        snapshots.poll()
        queued.pop()()
        snapshots.poll()
        assert snapshots.pinned is pinned
    now[0] += IDLE_S + 1
    snapshots.poll()
    assert snapshots.pinned is None
    queued.pop()()


@pytest.mark.parametrize(("size", "streams"), [(460 << 20, 60), (10 << 20, 50_000)])
def test_large_snapshot_stays_pinned_while_it_is_loaded(source, monkeypatch, size, streams) -> None:
    snapshots, now, renewals = source.source, [100.0], []
    monkeypatch.setattr(clock, "now", lambda: now[0])
    monkeypatch.setattr(StreamFiles, "count", streams)
    monkeypatch.setattr(Holds, "__contains__", lambda self, hold_id: True)
    monkeypatch.setattr(Holds, "renew", lambda self, hold_id: renewals.append(now[0]))
    snapshots.pinned = PinnedCheckpoint(INDEX, 1, size, snapshots.pinned.file)
    snapshots.poll()
    assert snapshots.pinned is not None
    now[0] = 200.0
    snapshots.poll()
    assert snapshots.pinned is None
    assert renewals == [100.0]
