"""`storage.Log` among real threads, processes, forks and signal handlers."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from cute_logger.storage import FolderLocked, Log, LogConfig, LogMisuse, LogOutdated, Record
from cute_logger.storage.filesystem import OS_FILES, OsFile
from cute_logger.storage.library import guard, locks
from support.extent import extent

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")]

SMALL = LogConfig(segment_bytes_max=2000, index_interval_bytes=200)
COUNT = extent(40, 400)
DEADLINE_S = 120
FORK = multiprocessing.get_context("fork")
NOBODY = 65534


@pytest.fixture(params=["byte locks", "flock"], autouse=True)
def each_lock(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "flock":
        monkeypatch.setattr(locks, "HAS_BYTE_LOCKS", False)


def stored(folder: Path | str) -> list[bytes]:
    with Log.open(folder, SMALL, read_only=True) as log:
        return [record.value for record in log.records()]


def values_of(*writers: int) -> list[bytes]:
    return [b"%d-%04d" % (writer, number) for writer in writers for number in range(COUNT)]


@contextmanager
def children(*functions: Callable[[], object]) -> Iterator[list[multiprocessing.Process]]:
    """Run each function in a forked process, and check after the block that all succeed."""
    processes = [FORK.Process(target=function) for function in functions]
    for process in processes:
        process.start()
    try:
        yield processes
        for process in processes:
            process.join(DEADLINE_S)
            assert process.exitcode == 0
    finally:
        for process in processes:
            process.kill()
            process.join()


def in_children(*functions: Callable[[], object]) -> None:
    with children(*functions):
        pass


def interrupt_next_write(
    monkeypatch: pytest.MonkeyPatch, interruption: Callable[[], object]
) -> None:
    """Call `interruption` when a part of the next write is in the file."""
    write_at = OsFile.write_at

    def interrupted(file: OsFile, position: int, buffers: list[bytes]) -> None:
        monkeypatch.setattr(OsFile, "write_at", write_at)
        data = b"".join(buffers)
        write_at(file, position, [data[:50]])
        interruption()
        write_at(file, position + 50, [data[50:]])

    monkeypatch.setattr(OsFile, "write_at", interrupted)


def append_with_retries(log: Log, folder: Path, writer: int) -> None:
    for value in values_of(writer):
        while True:
            with suppress(LogOutdated):
                log.append_records([value])
                break
            log.close()
            log = Log.open(folder, SMALL)
        log.sync()
    log.close()


def test_threads_share_one_object(tmp_path: Path) -> None:
    def work(writer: int) -> None:
        for number, value in enumerate(values_of(writer)):
            batch = log.append_records([Record(value, value)])
            assert next(log.records(batch.base_offset)).value == value
            if number % 8 == 0:
                (log.sync, log.roll, log.compact, log.remove_trimmed)[writer]()

    with Log.open(tmp_path, SMALL) as log, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert sorted(stored(tmp_path)) == values_of(0, 1, 2, 3)


def test_threads_with_their_own_objects(tmp_path: Path) -> None:
    def work(writer: int) -> None:
        append_with_retries(Log.open(tmp_path, SMALL), tmp_path, writer)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(work, range(3)))
    assert sorted(stored(tmp_path)) == values_of(0, 1, 2)


def test_forked_workers_race_with_an_inherited_object(tmp_path: Path) -> None:
    barrier = FORK.Barrier(3)

    def work(writer: int) -> None:
        barrier.wait(DEADLINE_S)
        append_with_retries(log, tmp_path, writer)

    with Log.open(tmp_path, SMALL) as log:
        log.append_records(values_of(0))
        in_children(*(partial(work, writer) for writer in (1, 2, 3)))
    assert sorted(stored(tmp_path)) == values_of(0, 1, 2, 3)


def test_child_may_close_or_continue_the_log_of_its_parent(tmp_path: Path) -> None:
    with Log.open(tmp_path) as log:
        in_children(log.close)
        log.append_records([b"parent"])
        in_children(lambda: log.append_records([b"child"]))
        with pytest.raises(LogOutdated):
            log.append_records([b"late"])
    assert stored(tmp_path) == [b"parent", b"child"]


def test_child_that_drops_an_inherited_object_closes_no_descriptor(tmp_path: Path) -> None:
    def child() -> None:
        before = os.listdir("/dev/fd")  # a daemon may have closed and reused any of them
        logs.clear()
        assert os.listdir("/dev/fd") == before

    logs = [Log.open(tmp_path)]
    logs[0].append_records([b"parent"])
    in_children(child)
    logs[0].close()


def test_another_program_writes_beside_an_idle_writer(tmp_path: Path) -> None:
    program = "from cute_logger.storage import Log; Log.open('.').append_records(['theirs'])"
    with Log.open(tmp_path) as log:
        log.append_records([b"ours"])
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
        with pytest.raises(LogOutdated):
            log.append_records([b"late"])
    assert stored(tmp_path) == [b"ours", b"theirs"]


def test_fork_during_the_write_of_another_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_writing, is_forked = threading.Event(), threading.Event()

    def child() -> None:
        with pytest.raises(LogOutdated):
            log.append_records([b"inherited"])
        Log.open(tmp_path).append_records([b"child"])

    with Log.open(tmp_path) as log, ThreadPoolExecutor(1) as pool:
        interrupt_next_write(monkeypatch, lambda: (is_writing.set(), is_forked.wait(DEADLINE_S)))
        pool.submit(log.append_records, [b"thread"])
        assert is_writing.wait(DEADLINE_S)
        with children(child):
            is_forked.set()
    assert stored(tmp_path) == [b"thread", b"child"]


def test_writer_hangs_in_a_write_and_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hangs = FORK.Semaphore(0)

    def write() -> None:
        log = Log.open(tmp_path)
        log.append_records([b"synced"])
        log.sync()
        # Closing another object's descriptors must not release the lock.
        interrupt_next_write(
            monkeypatch, lambda: (Log.open(tmp_path).close(), hangs.release(), signal.pause())
        )
        log.append_records([b"torn"])

    monkeypatch.setattr(guard, "WAIT_S", 0.05)
    writer = FORK.Process(target=write)
    writer.start()
    try:
        assert hangs.acquire(timeout=DEADLINE_S)
        log = Log.open(tmp_path)
        with pytest.raises(FolderLocked, match="another writer"):
            log.append_records([b"too early"])
        assert next(tmp_path.glob("*.log")).stat().st_size == log.size_bytes + 50
    finally:
        writer.kill()
        writer.join()
    with log:
        log.append_records([b"next"])
    assert stored(tmp_path) == [b"synced", b"next"]


def test_reader_sees_a_prefix_while_the_writer_rolls_and_compacts(tmp_path: Path) -> None:
    expected = values_of(0)

    def write() -> None:
        with Log.open(tmp_path, LogConfig(600, 100)) as log:
            for value in expected:
                log.append_records([value, Record(b"", "replaced")])
                log.compact()
                log.remove_trimmed()

    with children(write) as (writer,):
        while writer.is_alive():
            found = list(filter(None, stored(tmp_path)))
            assert found == expected[: len(found)]
            writer.join(0.002)
    assert list(filter(None, stored(tmp_path))) == expected


def test_signal_handler_syncs_and_closes_during_a_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def child() -> None:
        def handle(*_: object) -> None:
            with pytest.raises(LogMisuse, match="signal handler"):
                log.append_records([b"nested"])
            assert log.sync().log_end_offset == 1
            log.close()

        log = Log.open(tmp_path)
        log.append_records([b"first"])
        signal.signal(signal.SIGUSR1, handle)
        interrupt_next_write(monkeypatch, partial(signal.raise_signal, signal.SIGUSR1))
        log.append_records([b"second"])
        with pytest.raises(LogMisuse, match="closed"):
            log.sync()

    in_children(child)
    assert stored(tmp_path) == [b"first", b"second"]


def test_reader_needs_no_write_permission(tmp_path: Path) -> None:
    def read() -> None:
        os.chdir(tmp_path)
        if os.geteuid() == 0:
            os.setuid(NOBODY)  # this user may not even enter the folders above
        assert stored(".") == values_of(0)

    append_with_retries(Log.open(tmp_path, SMALL), tmp_path, 0)
    for path in [*tmp_path.iterdir(), tmp_path]:
        path.chmod(0o555)
    try:
        in_children(read)
    finally:
        tmp_path.chmod(0o700)


def test_many_logs_need_about_one_descriptor_each(tmp_path: Path) -> None:
    def child() -> None:
        limit = (len(os.listdir("/dev/fd")) + 70) * 8 // 7
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
        logs = [Log.open(tmp_path / str(number)) for number in range(60)]
        for log in logs:
            log.append_records([b"first"])
        Log.open(tmp_path / "59").append_records([b"second"])
        with pytest.raises(LogOutdated):
            logs[59].append_records([b"late"])

    in_children(child)


def test_child_forked_by_c_code_does_not_share_the_lock(tmp_path: Path) -> None:
    def server() -> None:
        lock = locks.lock_for(OS_FILES, str(tmp_path))
        assert lock.try_acquire()
        lock.mark(None)
        pid = ctypes.PyDLL(None).fork()  # as in uWSGI, no hook of Python runs
        if not pid:
            os._exit(lock.try_acquire())
        assert os.waitpid(pid, 0) == (pid, 0)
        assert not locks.lock_for(OS_FILES, str(tmp_path)).try_acquire()

    in_children(server)


def test_log_is_written_while_the_interpreter_exits(tmp_path: Path) -> None:
    program = """
import atexit
atexit.register(lambda: owner.log.append_records(["atexit"]))
from cute_logger.storage import Log
class Owner:
    def __del__(self):
        self.log.append_records(["finalizer"])
        self.log.sync()
        self.log.close()
owner = Owner()
owner.log = Log.open(".")
"""
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, check=True
    )
    assert not done.stderr
    assert stored(tmp_path) == [b"atexit", b"finalizer"]


@pytest.mark.parametrize("size", [1, SMALL.segment_bytes_max])
def test_signal_handler_appends_during_an_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    synced_sizes: list[int] = []
    sync = OsFile.sync

    def interrupted(file: OsFile) -> None:
        sync(file)
        synced_sizes.append(file.size())
        if len(synced_sizes) == 1:
            signal.raise_signal(signal.SIGUSR1)

    def child() -> None:
        log = Log.open(tmp_path, SMALL)
        log.append_records([b"first"])
        log.sync()
        log.append_records([b"second"])
        signal.signal(signal.SIGUSR1, lambda *_: log.append_records([bytes(size)]))
        monkeypatch.setattr(OsFile, "sync", interrupted)
        assert log.sync().log_end_offset == 2
        state = log.sync()
        assert state.log_end_offset == 3
        assert state.segments[-1][1] in synced_sizes

    in_children(child)
    assert stored(tmp_path) == [b"first", b"second", bytes(size)]
