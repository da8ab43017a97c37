"""Encoded pages that identical reads share within one iteration of the event loop.

An append wakes all long polls of its stream together, and only the first has to read and encode.
Each request still passes its own checks of token and consistency, and pays its own quota.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import Final, TypeAlias

from aiohttp import web

from ...common.units import KiB
from ..requests.context import Context

SHARED_BYTES_MAX: Final = 64 * KiB
"""Largest shared body. It is sent without a check of the room in the response budget."""
_POSITIONS_MAX: Final = 128

Send: TypeAlias = Callable[..., web.Response]
"""A function that sends an encoded page as the response to a request."""


class SharedPages:
    """The pages of the current iteration, which count against the response budget."""

    def __init__(self, context: Context) -> None:
        self._budget = context.responses
        self._pages: dict[Hashable, Send] = {}
        self._held_bytes = 0
        self._positions: set[Hashable] = set()

    def record_read(self, position: Hashable) -> bool:
        """Note a read at `position`; return whether there was another recently.

        Otherwise its page is not worth offering: dropping it takes an iteration of the event loop.
        """
        if position in self._positions:
            return True
        if len(self._positions) >= _POSITIONS_MAX:
            self._positions.clear()
        self._positions.add(position)
        return False

    def get(self, key: Hashable) -> Send | None:
        return self._pages.get(key)

    def offer(self, key: Hashable, send: Send, size: int) -> None:
        """Keep a page of `size` bytes, if there is room. `key` must include the Raft index."""
        if self._budget.taken + size > self._budget.bytes_max // 2:
            return
        if not self._pages:
            asyncio.get_running_loop().call_soon(self._clear)
        self._budget.take(size)
        self._held_bytes += size
        self._pages[key] = send

    def _clear(self) -> None:
        self._budget.give_back(self._held_bytes)
        self._held_bytes = 0
        self._pages.clear()
