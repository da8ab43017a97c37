"""An `__exit__` that a signal handler cannot skip by raising before its first statement."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, cast


class Guarded(Protocol):
    _exit_guard: object
    """`__exit__` sets this to None once it has done its work."""

    @property
    def _is_entered(self) -> bool: ...

    def _exit_was_skipped(self, _: object) -> None: ...


class _GuardedExit:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, instance: Guarded | None, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._method
        bound = partial(self._method, instance)
        if not instance._is_entered:  # `with` looks it up first, and holds it until the block ends
            instance._exit_guard = weakref.ref(bound, instance._exit_was_skipped)
        return bound


def guarded_exit[F: Callable[..., Any]](method: F) -> F:
    """Decorate the `__exit__` of a `Guarded` class: if a `with` statement ends while `_exit_guard`
    is still set, `_exit_was_skipped` is called.
    """
    return cast("F", _GuardedExit(method))
