"""`Log.sync` in a signal handler, at each line of the code that rolls a segment."""

from __future__ import annotations

import sys
from itertools import count
from types import FrameType

from cute_logger.storage import Log, LogConfig

from .memory_files import MemoryFiles, keep_nothing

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
