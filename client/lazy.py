"""Work that is put off until first use, in ways that survive a fork."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar, cast

from .native import thread_rlock

T = TypeVar("T")

importing: Final = thread_rlock()
"""The lock to hold around an import in a function. A fork waits for it: the child would otherwise
inherit the half-imported module and its lock, but not the thread that could finish it.
"""
if sys.platform != "win32":
    os.register_at_fork(
        before=importing.acquire,
        after_in_parent=importing.release,
        after_in_child=importing.release,
    )


class LazyAttribute(Generic[T]):
    """A `functools.cached_property` without its lock.

    In Python 3.11 all instances share that lock. If the client's thread holds it during a fork, the
    child waits for it forever. Here two threads may both compute a value; the first one is kept.
    """

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute
        self.__doc__ = compute.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> T:
        if instance is None:
            return cast(T, self)
        return cast(T, vars(instance).setdefault(self._compute.__name__, self._compute(instance)))
