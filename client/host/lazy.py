"""Work that is put off until first use, in ways that survive a fork."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

from .native import thread_rlock
from .platforms import register_at_fork


def import_lock() -> threading.RLock:
    """Return a lock to hold around an import in a function. A fork waits for it: the child would
    otherwise inherit the half-imported module and its lock, but not the thread that imports it.
    """
    lock = thread_rlock()

    def release_in_child() -> None:
        with suppress(RuntimeError):  # older versions of uWSGI call only the child's hooks
            lock.release()

    register_at_fork(
        before=lock.acquire, after_in_parent=lock.release, after_in_child=release_in_child
    )
    return lock


importing: Final = import_lock()
"""The lock for imports on a client's thread. Code on a calling thread needs one of its own."""


class LazyAttribute[T]:
    """Like `functools.cached_property`, but two threads that compute a value both get the first."""

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute
        self.__doc__ = compute.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is None:
            return cast(T, self)
        return cast(T, vars(instance).setdefault(self._compute.__name__, self._compute(instance)))
