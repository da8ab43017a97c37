"""The memory of a reader, whose partitions keep their pages undecoded until there is room.

Each partition may always decode its *share* of the budget, so no backlog holds up another
partition. The rest of the budget is *spare*: a partition borrows from it to decode more at once,
and waits for it only if even its smallest piece exceeds its share, as a large record does.

A partition's rate is what it has in flight for each round trip. That amount is therefore divided
among the partitions that are behind, never among all: see `turn_records` and `lend_credit`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ..common.units import KiB, MiB
from .aio.concurrency import REQUESTS_MAX
from .models.streams import Page, StoredPage
from .record import Record
from .record_memory import memory_of

DECODED_PAGE_BYTES = 4 * MiB
"""Memory of the records that a partition decodes at once, if the budget allows that."""
_BORROWED_BYTES_MAX = MiB
"""Largest amount that a partition borrows without need."""
_REQUEST_BYTES_MIN = 32 * KiB
_REQUEST_BYTES_MAX = MiB
PAGE_RECORDS_MAX = 10_000
"""Largest `limit` of a read that a node accepts."""
_TURN_RECORDS = 40_000
"""Records that the busy partitions together ask for in one turn each."""
_TURN_RECORDS_MIN = 500
"""Smallest page of a turn; enough to be served as stored batches."""


class ReadBudget:
    """The limit of one reader of many partitions; used on the event loop."""

    def __init__(self, bytes_max: int) -> None:
        """`bytes_max` limits the decoded records, apart from one piece that exceeds the spare."""
        self._spare_max = bytes_max // 4
        self._shared_bytes = bytes_max - self._spare_max
        self._polled_max = bytes_max // 2
        self._pushed_max = bytes_max // 8
        self._lent_max = bytes_max // 4
        self._partitions = 0
        self._requesters = 0
        """Number of partitions that have a `request_turn`, or wait for one."""
        self._polled_pages = 0
        """Number of undecoded pages that were requested in a `request_turn`."""
        self._lent_bytes = 0
        """Credit that subscriptions have beyond `request_bytes`."""
        self.is_credit_wanted = False
        """True if a loan was refused, and none has been returned since."""
        self._borrowed_bytes = 0
        self._polled_bytes = 0
        """Size of the undecoded pages that were requested in a `request_turn`."""
        self._pushed_bytes = 0
        """Size of the other undecoded pages."""
        self._borrowers = 0
        """Number of partitions that wait for the spare."""
        self._spare_queue = asyncio.Lock()
        self._requests = asyncio.Semaphore(REQUESTS_MAX)
        self._released = asyncio.Event()

    def add_partition(self) -> PageDecoder:
        """Give one more partition a share, and return its decoder."""
        self._partitions += 1
        return PageDecoder(self)

    @property
    def share_bytes(self) -> int:
        return min(DECODED_PAGE_BYTES, self._shared_bytes // max(1, self._partitions))

    @property
    def request_bytes(self) -> int:
        """Bytes that a partition may ask a node for while all others do so too."""
        return max(_REQUEST_BYTES_MIN, min(self.share_bytes // 2, _REQUEST_BYTES_MAX))

    @property
    def busy_partitions(self) -> int:
        """Number of partitions whose catch-ups are interleaved; at least 1."""
        return max(1, self._requesters + self._polled_pages)

    @property
    def turn_records(self) -> int:
        """Records that a partition may ask for in its turn: the fewer, the more others wait."""
        return max(_TURN_RECORDS_MIN, min(_TURN_RECORDS // self.busy_partitions, PAGE_RECORDS_MAX))

    @property
    def has_credit_for_busy(self) -> bool:
        """True if each busy partition could get a loan, were it to subscribe."""
        return self._lent_bytes + self.busy_partitions * _REQUEST_BYTES_MAX <= self._lent_max

    def lend_credit(self, size: int) -> bool:
        """Return whether a subscription may have `size` more bytes, until `return_credit`."""
        if self._lent_bytes + size > self._lent_max:
            self.is_credit_wanted = True
            return False
        self._lent_bytes += size
        return True

    def return_credit(self, size: int) -> None:
        self._lent_bytes -= size
        self.is_credit_wanted = False

    @property
    def allows_prefetch(self) -> bool:
        """True if a partition may have its next page pushed before it has decoded the last."""
        return self._pushed_bytes <= self._pushed_max

    @property
    def piece_bytes(self) -> int:
        """Memory that a partition may take now: its share, and what it can borrow."""
        spare = 0 if self._borrowers else max(0, self._spare_max - self._borrowed_bytes)
        return self.share_bytes + min(spare, _BORROWED_BYTES_MAX)

    def charge(self, *, borrowed: int = 0, polled: int = 0, pushed: int = 0) -> None:
        """Add to the bytes in use; negative numbers release them. `polled` is one whole page."""
        if polled:
            self._polled_pages += 1 if polled > 0 else -1
        self._borrowed_bytes += borrowed
        self._polled_bytes += polled
        self._pushed_bytes += pushed
        if borrowed < 0 or polled < 0:
            self._released.set()

    async def wait_for_spare(self) -> None:
        """Wait, in the order of arrival, until the spare is not overdrawn."""
        self._borrowers += 1
        try:
            async with self._spare_queue:
                while self._borrowed_bytes > self._spare_max:
                    await self._wait_for_release()
        finally:
            self._borrowers -= 1

    @asynccontextmanager
    async def request_turn(self) -> AsyncIterator[None]:
        """Wait until a page may be requested. The request must not wait for new records."""
        self._requesters += 1
        try:
            async with self._requests:
                while self._polled_bytes > self._polled_max:
                    await self._wait_for_release()
                if self._borrowed_bytes > self._spare_max:
                    await self.wait_for_spare()
                yield
        finally:
            self._requesters -= 1

    async def _wait_for_release(self) -> None:
        self._released.clear()
        await self._released.wait()


class PageDecoder:
    """One partition's undecoded page, and its use of the budget. Without one, it splits no batch.

    The records of a page count until `release`, which the reader calls for its next page.
    """

    def __init__(self, budget: ReadBudget | None = None) -> None:
        self.budget = budget
        self.has_turn = False
        self._stored: StoredPage | None = None
        self._polled_bytes = 0
        self._pushed_bytes = 0
        self._borrowed_bytes: int | None = None
        """Memory of the current page beyond the share; None if no page is counted."""

    def has_rest_at(self, offset: int | None) -> bool:
        return self._stored is not None and self._stored.batches.offset == offset

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Hold a `request_turn` of the budget, whose limit then covers the page of the block."""
        assert self.budget is not None
        async with self.budget.request_turn():
            self.has_turn = True
            try:
                yield
            finally:
                self.has_turn = False

    def begin(self, stored: StoredPage) -> None:
        """Take a page from a node, in place of the rest of an earlier one."""
        self.drop_rest()
        self._stored = stored
        if self.budget is not None:
            if self.has_turn:
                self._polled_bytes = stored.batches.stored_bytes
            else:
                self._pushed_bytes = stored.batches.stored_bytes
            self.budget.charge(polled=self._polled_bytes, pushed=self._pushed_bytes)

    async def next_page(self) -> Page:
        """Decode the next records of the page, once they fit. Raises MalformedResponse."""
        stored, budget = self._stored, self.budget
        assert stored is not None
        batches = stored.batches
        if budget is None:
            records, _ = batches.decode_batches(DECODED_PAGE_BYTES)
        else:
            self.release()
            offset = batches.offset
            records, size = batches.decode_records(budget.piece_bytes, must_fit=True)
            if batches.offset == offset and not batches.is_done:
                await budget.wait_for_spare()
                records, size = batches.decode_records(budget.piece_bytes, must_fit=False)
            if records:  # else they may come from history, and `count` has to measure them
                self._hold(budget, size)
        if batches.is_done:
            self.drop_rest()
        return stored.page_of(records, batches.offset)

    def count(self, records: list[Record]) -> None:
        """Count the records of the current page, unless `next_page` has done so."""
        if self.budget is not None and self._borrowed_bytes is None:
            self._hold(self.budget, memory_of(records))

    def _hold(self, budget: ReadBudget, size: int) -> None:
        self._borrowed_bytes = max(0, size - budget.share_bytes)
        budget.charge(borrowed=self._borrowed_bytes)

    def release(self) -> None:
        """Stop counting the current page's records."""
        if self.budget is not None and self._borrowed_bytes:
            self.budget.charge(borrowed=-self._borrowed_bytes)
        self._borrowed_bytes = None

    def drop_rest(self) -> None:
        self._stored = None
        if self.budget is not None:
            self.budget.charge(polled=-self._polled_bytes, pushed=-self._pushed_bytes)
            self._polled_bytes = self._pushed_bytes = 0
