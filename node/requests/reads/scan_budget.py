"""The one account of a scan: its memory, its turns among scans, and its caller's quota."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

from cute_logger.common.units import KiB
from cute_logger.replication.streams.search.filter import Filter
from cute_logger.replication.streams.search.parts import ON_LOOP_BYTES
from cute_logger.storage.batches.batch import BATCH_BYTES_MAX

from ..admission.access import Caller
from ..context import Context
from ..page_budget import PageBudget

UNCOUNTED_BYTES: Final = 16 * KiB
"""Bytes that a page may accumulate before they are charged.

Charging every single-record batch would take as long as reading it.
"""
SHORT_RECORDS: Final = 2_000
SHORT_STEPS: Final = 8
"""A page joins the long scans once it has more records to scan, or has taken more steps."""


class ScanBudget(PageBudget):
    """The budget of a filtered read, a search or a count; see `search.parts.Budget`."""

    def __init__(
        self, context: Context, caller: Caller, wanted: Filter, *, is_count: bool = False
    ) -> None:
        super().__init__(context, is_small=True)  # most records may not match
        self.scanned_bytes = 0
        self._reads = context.live_replica().reads
        self._payer = caller if is_count or wanted.is_metered else None
        self.has_quota = self._payer is not None and bool(caller.token and caller.token.bytes_per_s)
        self._queue, self._steps = self._reads.short_scans, 0
        self._share_bytes = 0
        """The part of `held_bytes` that is also charged to the budget of scans."""
        self._share_bytes_max = BATCH_BYTES_MAX
        self._credit = 0 if is_count or wanted.is_search else ON_LOOP_BYTES
        """Weight of the small steps that may run before the page needs its next slot."""

    @property
    def step_cost(self) -> int:
        return self._queue.step_cost

    def expect(self, records: int) -> None:
        if records > SHORT_RECORDS:
            self._queue = self._reads.scans

    def turn(self) -> asyncio.Semaphore:
        return self._queue.turns

    def _slot(self) -> AbstractAsyncContextManager[None]:
        slot = self._queue.slot()
        self._steps += 1
        if self._steps >= SHORT_STEPS:
            self._queue = self._reads.scans
        return slot

    async def run[T](self, job: Callable[[], T], weight: int) -> T:
        if weight <= self._credit:
            self._credit -= weight
            return job()
        async with self._slot():
            if weight > ON_LOOP_BYTES:
                return await self._reads.run_cpu_bound(job)
            self._credit = ON_LOOP_BYTES - weight
            return job()

    async def run_on_files[T](self, job: Callable[[], T]) -> T:
        async with self._slot():
            return await self._reads.run(job)

    def charge(self, cost: int) -> None:
        self.scanned_bytes += cost
        if self._payer is not None:
            self._payer.charge(cost)

    def hold(self, size: int) -> None:
        scans = self._context.scans
        if (more := min(size, scans.bytes_max, self._share_bytes_max) - self._share_bytes) > 0:
            scans.take(more, size)
        else:
            scans.give_back(-more)
        self._share_bytes += more
        super().hold(size)

    def end_scan(self) -> None:
        """Leave the budget of scans, which stalled clients would otherwise fill."""
        self._share_bytes_max = 0
        self.hold(self.held_bytes)
