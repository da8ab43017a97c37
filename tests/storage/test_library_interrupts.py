"""A `Log` whose calls are interrupted by a signal handler, or that is dropped without `close`."""

from __future__ import annotations

import errno
import gc
import os
import shutil
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import FrameType

import pytest

from cute_logger.storage import Log, LogConfig, Poisoned, filesystem
from support.extent import extent

from .memory_files import MemoryFiles, keep_nothing

pytestmark = pytest.mark.slow

CONFIG = LogConfig(segment_bytes_max=500)
VALUES = [300 * b"a", 300 * b"b"]


def append_with_interrupt(log: Log, value: bytes, step: int) -> bool:
    """Append, and sync before the line with that number; return False if there are fewer."""
    steps = count()

    def trace(frame: FrameType, event: str, argument: object) -> object:
        if not frame.f_globals["__name__"].startswith("cute_logger.storage.log."):
            return None
        if event == "line" and next(steps) == step:
            log.sync()
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        log.append_records([value])
    finally:
        sys.settrace(previous)
    return next(steps) > step


def test_sync_may_interrupt_a_roll_anywhere() -> None:
    for step in count():
        files = MemoryFiles()
        with Log.open("/log", CONFIG, files=files) as log:
            log.append_records(VALUES[:1])
            was_interrupted = append_with_interrupt(log, VALUES[1], step)
            assert len(log.sync().segments) == 2
        with Log.open("/log", CONFIG, files=files.crash(keep_nothing)) as log:
            assert [record.value for record in log.records()] == VALUES
        if not was_interrupted:
            break
    assert step > 50


def interrupt(action: Callable[[], object], step: int, error: BaseException) -> bool:
    """Raise `error` at a point where Python runs signal handlers; False after the last."""
    steps = count()

    def profile(frame: FrameType, event: str, argument: object) -> None:
        if event not in ("call", "c_return") or frame.f_code.co_name == "<genexpr>":
            return
        caller: FrameType | None = frame
        while caller is not None and caller.f_code is not interrupt.__code__:
            if caller.f_code.co_name == "__del__":  # Python ignores its exceptions
                return
            caller = caller.f_back
        if caller is not frame and next(steps) == step:
            raise error

    gc.disable()  # other tests' garbage may have callbacks
    sys.setprofile(profile)
    try:
        action()
    except type(error):
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    return False


@pytest.mark.parametrize("is_vouched", [False, True])
def test_log_stays_usable_wherever_a_call_is_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_vouched: bool
) -> None:
    monkeypatch.setattr(filesystem, "_sync", lambda fd: None)
    folder = tmp_path / "log"
    config = LogConfig(segment_bytes_max=900, index_interval_bytes=256)
    values = [bytes([number]) * 300 for number in range(5)]

    def work() -> None:
        for value in values[3:]:  # within a segment, and in a new one
            ends.append(log.append_records([value]).next_offset)
            log.sync()
        log.trim(3)
        log.remove_trimmed()

    for step in count(is_vouched, extent(23, 1)):
        with Log.open(folder, config) as log:
            ends = [log.append_records([value]).next_offset for value in values[:3]]
            state = log.sync()
        with Log.open(folder, config, vouched=state if is_vouched else None) as log:
            log.trim(1)
            log.sync()
            error = KeyboardInterrupt() if step % 2 else SystemExit()
            was_interrupted = interrupt(work, step, error)
            end = log.sync().log_end_offset
            assert end - ends[-1] in (0, 1)
            assert log.log_start_offset in (1, 3)
            error.__traceback__ = None
            log.append_records([b"last"])
            state = log.sync()
        for vouched in (None, state):
            with Log.open(folder, config, vouched=vouched) as log:
                start = state.log_start_offset
                stored = [record.value for record in log.records(start)]
                assert stored == [*values[start:end], b"last"]
                *_, before, last = log.read(log.first_offset, 10_000, below_start=True)
                assert last.chain == before.digest()
        shutil.rmtree(folder)
        if not was_interrupted:
            break
    assert step > 300


def test_interrupt_releases_the_lock_of_a_folder_without_kernel_locks() -> None:
    for step in count():
        files = MemoryFiles()
        with Log.open("/log", files=files) as log:
            log.append_records([b"first"])
            was_interrupted = interrupt(lambda: log.trim(0), step, KeyboardInterrupt())
            with Log.open("/log", files=files) as other:
                assert other.append_records([b"last"]).next_offset == 2
        if not was_interrupted:
            break
    assert step > 10


def test_interrupted_index_write_releases_the_lock(tmp_path: Path) -> None:
    with Log.open(tmp_path) as log, Log.open(tmp_path) as other:
        for step in count():
            was_interrupted = interrupt(
                lambda: log._guard._index_write(lambda: None), step, KeyboardInterrupt()
            )
            assert other._guard.locked(lambda: True)
            if not was_interrupted:
                break
    assert step > 10


@pytest.mark.parametrize("call", [Log.sync, Log.roll])
def test_interrupted_sync_of_a_custom_file_system_is_not_repeated(monkeypatch, call) -> None:
    def interrupted_sync(file) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    files = MemoryFiles()
    with Log.open("/log", files=files) as log:
        log.append_records([b"first"])
        monkeypatch.setattr(type(files.open("/other", create=True)), "sync", interrupted_sync)
        with pytest.raises(KeyboardInterrupt):
            call(log)
        with pytest.raises(Poisoned):
            log.sync()


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError, RuntimeError])
def test_half_of_an_interrupted_write_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: type[BaseException]
) -> None:
    def write_half(fd: int, buffers: list[bytes], position: int) -> None:
        monkeypatch.undo()
        os.pwrite(fd, buffers[0][:200], position)
        raise kind

    with Log.open(tmp_path) as log:
        log.append_records([b"first"])
        monkeypatch.setattr(os, "pwritev", write_half)
        with pytest.raises(kind):
            log.append_records(VALUES)
        (store,) = tmp_path.iterdir()
        assert log.sync().segments == ((0, store.stat().st_size),)
        assert [record.value for record in log.records()] == [b"first"]


@pytest.mark.parametrize("method", ["sync", "roll"])
def test_interrupt_does_not_hide_a_failed_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def fail(fd: int) -> None:
        monkeypatch.undo()
        try:
            raise OSError(errno.EIO, "I/O error")
        finally:
            raise KeyboardInterrupt

    with Log.open(tmp_path) as log:
        log.append_records(VALUES)
        monkeypatch.setattr(filesystem, "_sync", fail)
        with pytest.raises(KeyboardInterrupt):
            getattr(log, method)()
        with pytest.raises(Poisoned, match="failed: KeyboardInterrupt"):
            log.sync()


@pytest.mark.parametrize("read_only", [False, True])
def test_dropped_log_closes_its_files(tmp_path: Path, read_only: bool) -> None:
    with Log.open(tmp_path, CONFIG) as log:
        for value in VALUES:
            log.append_records([value])
    before = len(os.listdir("/dev/fd"))
    for _ in range(50):
        assert len([*Log.open(tmp_path, read_only=read_only).records()]) == 2
    assert len(os.listdir("/dev/fd")) < before + 20


def test_finalizer_in_a_cycle_can_still_use_its_log(tmp_path: Path) -> None:
    ends = []

    class Owner:
        def __init__(self, log: Log) -> None:
            self.log = log
            self.cycle = self

        def __del__(self) -> None:
            with self.log:
                self.log.append_records([b"last"])
                ends.append(self.log.sync().log_end_offset)

    log = Log.open(tmp_path)
    log.append_records([b"first"])
    Owner(log)
    del log
    gc.collect()
    assert ends == [2]


def test_index_that_was_never_saved_is_not_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log = Log.open(tmp_path)
    for _ in range(3):
        log.append_records([bytes(100_000)])
    del log
    assert len(os.listdir(tmp_path)) == 1
    Log.open(tmp_path).close()
    assert len(os.listdir(tmp_path)) == 2
    assert not caplog.records
