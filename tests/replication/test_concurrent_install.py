"""A snapshot of many streams is fetched and installed by real threads, on a simulated disk."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from random import Random
from typing import Any

import pytest

from cute_logger.replication.engine.recovery.startup import recover
from cute_logger.replication.raft.messages import SnapshotData, SnapshotOffer, SnapshotRead
from cute_logger.replication.runtime.descriptors import OWN_FILES
from cute_logger.replication.state.commands import CreateStream, encode_commands
from cute_logger.replication.state.sections import Snapshot
from cute_logger.replication.streams.disk import stream_files
from cute_logger.replication.streams.disk.stream_files import SYNC_THREADS
from cute_logger.replication.streams.snapshots import catchup, staging
from cute_logger.replication.streams.snapshots.staging import SMALL_PIECE_BYTES, finish_install
from cute_logger.storage.folder import checkpoint
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.log.log import Log
from cute_logger.storage.segments.names import STORE_SUFFIX, store_path
from cute_logger.testing.sim.engine.world.disk import ROOM_BYTES, SimDisk, SimFile, Stopped
from support.applied import Applied
from support.extent import extent
from support.in_turn import InTurn
from support.installs import CONFIG, catchup_of, read_all
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

STREAMS = extent(6, 2 * SYNC_THREADS)
OLD, NEW = 2, 6
"""The follower's applied index, and the snapshot's index."""
CHECKPOINT = checkpoint.path_in(CONFIG.data)


class SharedDisk:
    """A simulated disk for several threads: each call is atomic, and threads switch in between."""

    def __init__(self, disk: SimDisk) -> None:
        self.open_now = 0
        self.open_most = 0
        self.syncing_threads: set[threading.Thread] = set()
        self.before_sync: Callable[[], object] = lambda: None
        self._disk = disk
        self._lock = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        return partial(self.call, getattr(self._disk, name))

    def call(self, method: Any, *arguments: Any, **options: Any) -> Any:
        if method.__name__ == "sync":
            self.syncing_threads.add(threading.current_thread())
            self.before_sync()
        time.sleep(1e-5)
        with self._lock:
            result = method(*arguments, **options)
            self.open_now += {"open": 1, "close": -1}.get(method.__name__, 0)
            self.open_most = max(self.open_most, self.open_now)
        return SharedFile(self, result) if isinstance(result, SimFile) else result


class SharedFile:
    def __init__(self, disk: SharedDisk, file: SimFile) -> None:
        self._disk = disk
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return partial(self._disk.call, getattr(self._file, name))


@pytest.fixture(autouse=True)
def _threads_and_small_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    def sync_threads(files: object) -> int:
        return SYNC_THREADS if isinstance(files, SharedDisk) else 1

    monkeypatch.setattr(staging, "sync_threads", sync_threads)
    monkeypatch.setattr(catchup, "PIECE_BYTES", 2000)
    monkeypatch.setattr(staging, "STEP_FILES", 4)
    monkeypatch.setattr(catchup, "STEP_FILES", 4)


def disk_at(index: int, streams: int, seed: int = 0) -> SimDisk:
    """Return the disk of a stopped node; each entry but the first has appended to all streams."""
    disk = SimDisk(Random(seed))
    disk.is_usable = True
    node = recover(CONFIG, disk)
    names = [f"s{number}" for number in range(streams)]
    entries = [[CreateStream(name, {"segment.bytes": 4096}, 1) for name in names]]
    batch = Applied().batch
    for number in range(1, index):
        values = {name: f"{name:4}{number}".encode() * 220 for name in names}
        entries.append([batch(value, stream=name) for name, value in values.items()])
    for number, commands in enumerate(entries, 1):
        node.machine.apply(number, 1, memoryview(encode_commands(commands)))
    for stream in node.machine.backlog.created:
        node.stream_files.create(stream.id)
    unwritten = node.machine.backlog.take_unwritten()
    node.stream_files.write(unwritten)
    node.machine.backlog.mark_written(unwritten)
    checkpoint.save(disk, CONFIG.data, Snapshot(node.machine).sections(node.stream_files.sync()))
    node.close()
    return disk


def contents(disk: SimDisk) -> dict[str, bytes]:
    paths = [path for path, _ in disk.files_below(CONFIG.data) if path.endswith(STORE_SUFFIX)]
    return {path: read_all(disk, path) for path in [CHECKPOINT, *paths]}


@cache
def contents_at(index: int, streams: int) -> dict[str, bytes]:
    return contents(disk_at(index, streams))


def fetch(disk: SimDisk, files: Any, streams: int) -> DataFolder:
    """Start the node, and fetch the snapshot through `files`. Responses arrive in bursts."""
    source = contents_at(NEW, streams)
    node = recover(CONFIG, disk)
    runtime = InTurn()
    requests: list[SnapshotRead] = []
    fetcher = catchup_of(files, node, runtime, requests.append)
    fetcher.on_offer("n2", SnapshotOffer(1, 1, NEW, 1, len(source[CHECKPOINT])))
    runtime.run_jobs()
    while requests:
        read = requests.pop()
        path = CHECKPOINT
        if read.stream_id is not None:
            path = store_path(node.folder.stream_folder(read.stream_id), read.base_offset)
        data = source[path][read.position : read.position + read.length]
        fetcher.on_data("n2", SnapshotData(read.request, data))
        if not requests:
            runtime.run_jobs()
    return node.folder


def index_after_power_loss(disk: SimDisk, streams: int) -> int:
    """Restart the node, check that its files are those of its applied index, and return that."""
    disk.lose_power()
    index = recover(CONFIG, disk).machine.applied_index
    assert contents(disk) == contents_at(index, streams)
    disk.end_process()
    return index


def test_power_loss_at_every_step_leaves_the_old_or_the_new_state() -> None:
    indexes: list[int] = []
    is_installed = False
    while not is_installed:
        step = len(indexes)
        disk = disk_at(OLD, STREAMS, seed=step)
        disk.stop_after = step
        shared = SharedDisk(disk)
        is_committed = False
        with suppress(Stopped):
            folder = fetch(disk, shared, STREAMS)
            is_committed = True
            finish_install(shared, folder)
            is_installed = True
        indexes.append(index_after_power_loss(disk, STREAMS))
        assert indexes[-1] == NEW or not is_committed, f"stopped at step {step}"
    assert min(indexes.count(OLD), indexes.count(NEW)) > 4 * STREAMS
    assert len(shared.syncing_threads) > 1


def test_no_job_of_a_fetch_visits_all_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    streams = 20
    disk = disk_at(OLD, streams)
    jobs: list[Counter[str]] = [Counter()]

    def count_calls(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def counted(*arguments: Any, **options: Any) -> Any:
            if name == "run_job":
                jobs.append(Counter())
            jobs[-1][name] += 1
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    monkeypatch.setattr(stream_files, "STEP_LOGS", 4)
    monkeypatch.setattr(catchup, "STEP_WRITES", 4)
    count_calls(InTurn, "run_job")
    count_calls(Log, "sync")
    for name in ("open", "exists", "listdir", "sync_folder"):
        count_calls(SimDisk, name)
    fetch(disk, disk, streams)
    assert max(max(calls.values()) for calls in jobs[1:]) < streams
    assert index_after_power_loss(disk, streams) == NEW


def test_disk_error_on_any_thread_fails_the_install_and_the_next_start_repeats_it() -> None:
    # A stream's steps: write, fsync and removal of one piece, rename of another, folder's fsync.
    for step in range(5 * STREAMS):
        disk = disk_at(OLD, STREAMS, seed=step)
        folder = fetch(disk, disk, STREAMS)
        disk.fail_after = step
        disk.loses_on_failure = True
        shared = SharedDisk(disk)
        with pytest.raises(OSError, match="Input/output error"):
            finish_install(shared, folder)
        assert shared.open_now == 0
        disk.end_process()
        recover(CONFIG, disk)
        assert index_after_power_loss(disk, STREAMS) == NEW


@pytest.mark.parametrize(
    ("free_bytes", "small_bytes", "copies"),
    [
        (ROOM_BYTES, SMALL_PIECE_BYTES, SYNC_THREADS),
        (8 * SMALL_PIECE_BYTES, SMALL_PIECE_BYTES, 4),
        (SMALL_PIECE_BYTES, SMALL_PIECE_BYTES, 1),
        (ROOM_BYTES, 100, 1),
    ],
    ids=["much space", "little space", "space for one copy", "large pieces"],
)
def test_concurrent_copies_are_bounded_by_descriptors_and_free_space(
    monkeypatch: pytest.MonkeyPatch, free_bytes: int, small_bytes: int, copies: int
) -> None:
    monkeypatch.setattr(staging, "SMALL_PIECE_BYTES", small_bytes)
    streams = 3 * SYNC_THREADS
    disk = disk_at(OLD, streams)
    folder = fetch(disk, disk, streams)
    disk.room_bytes = free_bytes
    shared = SharedDisk(disk)
    shared.before_sync = threading.Barrier(copies, timeout=DEADLINE_S).wait
    finish_install(shared, folder)
    assert len(shared.syncing_threads) == copies
    assert shared.open_most == 2 * copies <= OWN_FILES // 4
    assert index_after_power_loss(disk, streams) == NEW
