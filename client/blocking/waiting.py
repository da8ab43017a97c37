"""Waits that a signal handler may interrupt, and repeat.

`threading.Event`, `Thread.start`, `Thread.join` and `concurrent.futures.Future` all hold a shared
lock for a moment, which breaks the rule of this package.
"""

from __future__ import annotations

import _thread
import sys
import threading
from collections.abc import Callable
from time import monotonic

from ..host.native import is_patched, threads_are_greenlets, unpatched_attribute
from ..host.platforms import acquire_interruptibly
from .uwsgi import start_without_stop_signals


class Latch:
    """An event that is set once, for real threads. Other greenlets run during a wait."""

    def __init__(self) -> None:
        self.is_set = False
        self._waiters: set[threading.Lock] = set()

    def set(self) -> None:
        self.is_set = True
        for waiter in [*self._waiters]:
            waiter.release()

    def wait(self, seconds: float = threading.TIMEOUT_MAX / 2) -> bool:
        """Return True as soon as the latch is set, or False after `seconds`."""
        deadline = monotonic() + seconds
        if threads_are_greenlets():
            gevent = sys.modules["gevent"]
            if gevent.getcurrent() is not gevent.get_hub():  # a signal handler there cannot switch
                while not self.is_set and monotonic() < deadline:
                    gevent.sleep(0.002)
        waiter = unpatched_attribute("threading", "Lock")()
        waiter.acquire()
        try:
            self._waiters.add(waiter)
            return self.is_set or acquire_interruptibly(waiter, max(0, deadline - monotonic()))
        finally:
            self._waiters.discard(waiter)


def run_shielded(function: Callable[[], object]) -> None:
    """Call `function` on a new thread, where no signal handler runs; wait, and raise its error."""
    if is_patched() or threading.get_ident is not _thread.get_ident:  # greenlets, or the simulator
        function()
        return
    done = Latch()
    errors: list[Exception] = []

    def run() -> None:
        try:
            function()
        except Exception as error:
            errors.append(error)
        finally:
            done.set()

    def start() -> None:
        try:
            _thread.start_new_thread(run, ())
        except RuntimeError as error:
            if error.__traceback__ and error.__traceback__.tb_next:  # from a signal handler
                raise
            run()  # no thread is available, as while Python exits

    start_without_stop_signals(start)
    done.wait()
    if errors:
        raise errors.pop()
