"""A node's differences between Linux and macOS. It does not run on Windows."""

from __future__ import annotations

import select
import selectors
import sys
from typing import Any, Final

if sys.platform != "win32":
    import resource

READY_MAX: Final = 32
"""Maximum number of ready sockets handled in one iteration of the event loop, on Linux."""
_MAC_FILES_MAX: Final = 10_240
"""Largest limit of open files that macOS accepts (OPEN_MAX), even if it reports no hard limit."""


def maximize_file_limit() -> int:
    """Raise the limit of open files as far as the system allows, and return it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = min(hard, _MAC_FILES_MAX) if sys.platform == "darwin" else hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def new_selector() -> selectors.BaseSelector:
    if sys.platform == "linux":
        return _LimitedSelector()
    return selectors.DefaultSelector()


if sys.platform == "linux":

    class _Epoll:
        """A wrapper of `select.epoll` whose `poll` returns at most READY_MAX events."""

        def __init__(self) -> None:
            self._epoll = select.epoll()

        def __getattr__(self, name: str) -> Any:
            return getattr(self._epoll, name)

        def poll(self, timeout: float, maxevents: int) -> list[tuple[int, int]]:
            return self._epoll.poll(timeout, min(maxevents, READY_MAX))

    class _LimitedSelector(selectors.EpollSelector):
        _selector_cls = _Epoll
