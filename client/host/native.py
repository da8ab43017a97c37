"""The operating system's threads, locks and sockets, also where gevent has replaced them.

gevent turns threads into greenlets, but asyncio allows one running loop per real thread, and a
greenlet cannot renew a lease while a job computes. So a client's event loop always runs on a real
thread and uses nothing of gevent. Results return to a waiting greenlet through its hub.

gevent may patch before or after this package is imported, so each function checks when called.
"""

from __future__ import annotations

import _thread
import sys
import threading
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final, TypeAlias

Deliver: TypeAlias = Callable[[Callable[[], object]], object]
"""A function that runs a callback in a context from which the caller waiting for a result can be
woken: directly or, under gevent, in a greenlet of that caller's thread.
"""

_HOUR_S = 3600.0


def threads_are_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def is_patched() -> bool:
    """Return whether gevent or eventlet has replaced anything, so that a blocking call may stall
    greenlets.
    """
    if "eventlet.patcher" in sys.modules and sys.modules["eventlet.patcher"].already_patched:
        return True
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_anything_patched()


def threads_share_id() -> bool:
    """Return whether eventlet has made threads greenlets, which may share one `thread_id`."""
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and patcher.is_monkey_patched("thread")


def unpatched_attribute(module: str, name: str) -> Any:
    """Return an attribute of a standard module as it was before gevent patched it."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return getattr(import_module(module), name)
    return monkey.get_original(module, name)


thread_id: Final[Callable[[], int]] = unpatched_attribute("threading", "get_ident")
"""A function that returns the id of the current real thread."""


def thread_rlock() -> threading.RLock:
    """Return a reentrant lock between real threads. Its holder must not switch greenlets."""
    return _thread.RLock() if threads_are_greenlets() else threading.RLock()


def start_thread(target: Callable[[], object]) -> threading.Thread | None:
    """Run `target` on a real daemon thread, and return that thread. Return None under gevent, where
    `threading` does not know it.
    """
    if threads_are_greenlets():
        unpatched_attribute("_thread", "start_new_thread")(target, ())
        return None
    thread = threading.Thread(target=target, name="cute-client-helper", daemon=True)
    thread.start()
    return thread


class EndingThreads:
    """Threads that may still run for a moment after they have delivered their results.

    Only one thread may add to them.
    """

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []

    def add(self, thread: threading.Thread | None) -> None:
        if thread is not None:
            self._threads = [*self.alive(), thread]

    def alive(self) -> list[threading.Thread]:
        return [thread for thread in self._threads if thread.is_alive()]


def deliver_directly(callback: Callable[[], object]) -> None:
    callback()


def deliver_to_this_thread() -> Deliver:
    """Return a single-use `Deliver` function, with which another thread resolves a future that the
    current thread waits for.

    Under gevent the callback runs in a new greenlet of this thread, in the order of delivery.
    """
    if not threads_are_greenlets():
        return deliver_directly
    gevent = sys.modules["gevent"]
    loop = gevent.get_hub().loop
    # Without an active watcher, the hub takes a wait for another thread to be a deadlock.
    keep_alive = loop.timer(_HOUR_S, _HOUR_S)
    keep_alive.start(lambda: None)

    def spawn(callback: Callable[[], object]) -> None:
        keep_alive.close()
        gevent.spawn(callback)

    return lambda callback: loop.run_callback_threadsafe(spawn, callback)
