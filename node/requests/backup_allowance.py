"""The memory on which backups and the archive go on while the response budget has no room."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf
from typing import Final

from cute_logger.common.buffer_budget import BufferBudget
from cute_logger.common.units import MiB
from cute_logger.replication.runtime import clock

from .budgets import WAIT_S, NoRoom, ResponseBudget

ALLOWANCE_BYTES: Final = 8 * MiB
"""Twice what one `cute backup create` has in flight for large segments."""


class BackupAllowance:
    """A fixed amount that all their responses share, each until the kernel has its bytes.

    So only other backups can keep a backup waiting, and stalled ones add no more than this.
    """

    def __init__(self, responses: ResponseBudget) -> None:
        self._responses = responses
        self._budget = BufferBudget(ALLOWANCE_BYTES)
        self._taken_at = -inf

    @asynccontextmanager
    async def hold(self, size: int) -> AsyncIterator[None]:
        """Hold `size` bytes during the block. Raises NoRoom after `WAIT_S`.

        If nobody has got any for that long, the holders have stalled, and a request does not wait.
        """
        is_moving = clock.now() < self._taken_at + WAIT_S
        try:
            async with asyncio.timeout(WAIT_S if is_moving else 0):
                await self._budget.take(size)
        except TimeoutError:
            raise NoRoom(size, self._responses) from None
        self._taken_at = clock.now()
        try:
            yield
        finally:
            self._budget.give_back(size)
