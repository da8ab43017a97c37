"""The log records of a client's thread, whose handlers are called on another thread.

A program's handler may hold its lock while it waits for the client. If the client's thread waited
for that lock, neither would continue, and no timeout would end the wait: those run on that thread.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
import traceback
from collections import deque
from contextvars import Context, copy_context
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from ..host.forks import after_fork
from ..host.loggers import set_thread_filter, thread_filter
from ..host.native import EndingThreads, start_thread, thread_id, unpatched_attribute
from .process_end import Hooks, process_end
from .stderr import write_line

RECORDS_MAX = 1_000
"""Most records that wait for their handlers; further ones are dropped, and counted on stderr."""
HANDLING_S = 0.25
"""Longest wait of the client's thread for the handlers, so that a warning precedes its result."""
NO_WAITING_S = 60.0
"""Time for which the client's thread does not wait again after such a wait has timed out."""
EXIT_S = 5.0
"""Longest wait for one client's records at the end of the process."""
_POLL_S: Final = 0.002


class _Pending(NamedTuple):
    record: logging.LogRecord
    context: Context
    handled: threading.Lock
    """A lock that is released once the handlers have returned."""


class LogRelay:
    """The queue of one client's records. Its thread exists only while there are some."""

    def __init__(self) -> None:
        self.current: logging.LogRecord | None = None
        """The record whose handlers are running."""
        self._queue: deque[_Pending] = deque()
        """The waiting records. The first one stays here while it is handled."""
        self._turn: threading.Lock
        """A lock held by the thread that calls the handlers. No thread waits for it."""
        self._handling_thread: int | None = None
        self._threads = EndingThreads()
        self._has_no_thread = False
        self._dropped = 0
        self._reported = 0
        self._waits_from = float("-inf")

    def attach(self) -> None:
        """Take the records that the client logs on the current thread."""
        # Not in `__init__`: programs make deep copies of unused clients.
        self._turn = unpatched_attribute("threading", "Lock")()
        set_thread_filter(self._filter)

    def _filter(self, record: logging.LogRecord) -> bool:
        if record is self.current:
            return True  # under eventlet, both threads may share their local data
        if len(self._queue) < RECORDS_MAX:
            self._submit(record)
        else:
            self._dropped += 1
        return False

    def _submit(self, record: logging.LogRecord) -> None:
        handled = unpatched_attribute("threading", "Lock")()
        handled.acquire()
        self._queue.append(_Pending(record, copy_context(), handled))
        _relays[self] = None
        if len(self._queue) == 1 or self._has_no_thread:
            try:
                self._threads.add(start_thread(self._handle_all))
            except RuntimeError:  # no thread is available, as while Python exits
                self._has_no_thread = True
                return
            self._has_no_thread = False
        if time.monotonic() >= self._waits_from and not handled.acquire(timeout=HANDLING_S):
            self._waits_from = time.monotonic() + NO_WAITING_S

    def _handle_all(self) -> None:
        """Call the handlers until the queue is empty, unless another thread is doing so."""
        while self._queue and self._turn.acquire(blocking=False):
            try:
                self._handling_thread = thread_id()
                while self._queue:
                    self._handle_first()
                self._report_dropped()
            finally:
                self._handling_thread = None
                self._turn.release()

    def _handle_first(self) -> None:
        record, context, handled = self._queue[0]
        try:
            self.current = record
            context.run(logging.getLogger(record.name).handle, record)
        except Exception, SystemExit:
            write_line(sys.stderr, f"a log handler has failed:\n{traceback.format_exc()}")
        finally:
            self.current = None
            self._queue.popleft()
            handled.release()

    def _report_dropped(self) -> None:
        if count := self._dropped - self._reported:
            self._reported += count
            write_line(sys.stderr, f"client log records dropped for slow handlers: {count}")

    def flush(self, seconds: float) -> bool:
        """Return True once all records are handled and their threads have ended, or False after
        `seconds`.

        The caller handles those for which no thread could be started.
        """
        deadline = time.monotonic() + seconds
        while (self._queue or self._threads.alive()) and self._handling_thread != thread_id():
            if self._has_no_thread:
                self._handle_all()
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True


_relays: Final[WeakKeyDictionary[LogRelay, None]] = WeakKeyDictionary()
"""The relays that have had a record, in a fixed order for the simulator."""


def _flush_all() -> None:
    for reference in _relays.keyrefs():
        if (relay := reference()) and not relay.flush(EXIT_S):
            _relays.pop(relay, None)  # later hooks do not wait for it again


# These report the exceptions of tasks and callbacks.
logging.getLogger("asyncio").addFilter(thread_filter)
logging.getLogger("concurrent.futures").addFilter(thread_filter)

# After the producers, which log their losses, and again at the last moment.
process_end.producers["relay"] = Hooks(
    after_task=_flush_all, before_kill=_flush_all, finish=_flush_all
)
process_end.handlers["relay"] = Hooks(finish=_flush_all)
after_fork(_relays.clear)
