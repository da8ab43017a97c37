"""A queue in front of stderr, so that a reader that stalls does not stop the node.

A thread writes the lines straight to the descriptor. While it is blocked, it holds no lock that the
event loop, `logging.shutdown` or the interpreter's exit would wait for.
"""

from __future__ import annotations

import io
import logging
import os
import select
import threading
from collections.abc import Buffer
from contextlib import suppress
from logging.handlers import QueueHandler, QueueListener
from queue import Empty, SimpleQueue
from typing import Any, Final

QUEUED_LINES_MAX: Final = 10_000
DRAIN_S: Final = 1.0
"""Maximum time for which an exit waits for stderr."""


class LogQueue(QueueHandler):
    """A logging handler that never waits. Once it is full, it drops its oldest line.

    So the last lines before an exit, which give the reason, are kept.
    """

    def __init__(self, descriptor: int) -> None:
        # Unlike `Queue`, this one is reentrant: a finalizer may log in the middle of a `put`.
        self._lines = SimpleQueue[bytes | threading.Event]()
        super().__init__(self._lines)
        self.descriptor = descriptor
        self.dropped = 0
        """Number of lines that were dropped since the start."""
        _Writer(self._lines, self).start()

    def prepare(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(errors="backslashreplace")

    def enqueue(self, record: Any) -> None:
        """Add an encoded line. The caller holds the handler's lock."""
        if self._lines.qsize() >= QUEUED_LINES_MAX:
            with suppress(Empty):
                self._lines.get_nowait()
                self.dropped += 1
        self._lines.put(record)

    def text_stream(self) -> io.TextIOWrapper:
        """Return a replacement for `sys.stderr`, where Python prints warnings and tracebacks."""
        return io.TextIOWrapper(_Stream(self), "utf-8", "backslashreplace", line_buffering=True)

    def drain(self) -> None:
        """Wait up to `DRAIN_S` for the queued lines; after that, discard all further output."""
        self._lines.put(written := threading.Event())
        if not written.wait(DRAIN_S):
            with suppress(OSError), open(os.devnull, "wb") as nowhere:
                os.dup2(nowhere.fileno(), self.descriptor)


class _Stream(io.BufferedIOBase):
    name = "<stderr>"

    def __init__(self, queue: LogQueue) -> None:
        self._queue = queue

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._queue.descriptor

    def write(self, data: Buffer) -> int:
        self._queue.acquire()
        try:
            self._queue.enqueue(line := bytes(data))
        finally:
            self._queue.release()
        return len(line)


class _Writer(QueueListener):
    """The thread that writes the lines, and reports the dropped ones in their place."""

    def __init__(self, lines: SimpleQueue[bytes | threading.Event], source: LogQueue) -> None:
        super().__init__(lines)
        self._lines, self._source = lines, source
        self._reported = 0
        self._pending = b""
        """Lines for the next write. Each write costs a wait for the GIL, so they share one."""

    def handle(self, record: Any) -> None:
        """Write a line; or set an event, once the lines before it are written."""
        if count := self._source.dropped - self._reported:
            self._reported += count
            self._add(self._source.prepare(_dropped_record(count)))
        if isinstance(record, threading.Event):
            self._write()
            record.set()
        else:
            self._add(record)
            if self._lines.empty():
                self._write()

    def _add(self, line: bytes) -> None:
        if len(self._pending) + len(line) > select.PIPE_BUF:  # more could mix with other writers'
            self._write()
        self._pending += line

    def _write(self) -> None:
        rest, self._pending, descriptor = self._pending, b"", self._source.descriptor
        with suppress(OSError):  # the reader is gone, so there is nobody to tell
            while rest:
                try:
                    rest = rest[os.write(descriptor, rest) :]
                except BlockingIOError:  # another process has made the shared pipe non-blocking
                    select.select([], [descriptor], [])


def _dropped_record(count: int) -> logging.LogRecord:
    event = "dropped log lines because stderr was not read"
    record = logging.LogRecord(__name__, logging.WARNING, __file__, 0, event, None, None)
    record.lines = count
    return record
