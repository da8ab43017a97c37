"""The node's event loop: asyncio's, but with few ready connections in each iteration.

asyncio handles all ready connections before it runs the callbacks that they schedule. With hundreds
of clients an iteration takes tens of milliseconds, and an append needs ten iterations. epoll
returns ready connections round-robin, so a limit starves none of them.
"""

from __future__ import annotations

import asyncio
import select
import selectors
import sys
from typing import Any, Final

READY_MAX: Final = 32
"""Connections handled in one iteration of the loop."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    if sys.platform != "linux":
        return asyncio.new_event_loop()
    return asyncio.SelectorEventLoop(_FewAtATime())


if sys.platform == "linux":

    class _Epoll:
        """`select.epoll`, which cannot be subclassed, with READY_MAX events at most."""

        def __init__(self) -> None:
            self._epoll = select.epoll()

        def __getattr__(self, name: str) -> Any:
            return getattr(self._epoll, name)

        def poll(self, timeout: float, maxevents: int) -> list[tuple[int, int]]:
            return self._epoll.poll(timeout, min(maxevents, READY_MAX))

    class _FewAtATime(selectors.EpollSelector):
        _selector_cls = _Epoll
