"""The memory of a read that merges partitions by time, and the fetching of their pages.

A merge needs the next timestamp of every partition, so none can wait for room. Each has a *share*,
and a page's excess is kept while the *spare* lasts. Otherwise the excess is dropped, and read again
when its time has come.

A partition is *due* when the merge waits for its next page. That page is fetched in a *round*,
together with those of other partitions that have used up half of their shares. A due partition also
doubles its page at the expense of the spare, so one busy partition among many soon has full pages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace
from heapq import nsmallest
from math import inf
from typing import Any, NamedTuple

from cute_logger.client.aio.concurrency import REQUESTS_MAX, run_together
from cute_logger.client.api.read_options import PageSize, pages_of_size
from cute_logger.client.api.reads import BATCHES_FROM_RECORDS, PAGE_BYTES
from cute_logger.client.errors import CuteError
from cute_logger.client.models.streams import Page
from cute_logger.client.read_budget import PAGE_RECORDS_MAX
from cute_logger.client.record import Record
from cute_logger.client.record_memory import RECORD_BYTES, split_by_memory
from cute_logger.client.transport.calls.transfer_size import TransferWindow
from cute_logger.common.units import MiB

from .merge import Deferred, PartitionPages
from .pages import ReadPages, StreamReplaced

SHARED_BYTES = 16 * MiB
"""Memory of decoded records that is divided equally among the partitions that have more to read."""
SPARE_BYTES = 16 * MiB
"""Memory by which the partitions together may exceed their shares."""
_CONCURRENT_PAGES = PageSize(records=40_000, bytes=8 * MiB)
"""Size that concurrent requests divide among them."""
_CONCURRENT_PAGE_MIN = PageSize(records=1000, bytes=MiB)


def largest_page(requests: int) -> PageSize:
    """Return the size of a page that is one of `requests` concurrent ones."""
    records = max(_CONCURRENT_PAGES.records // requests, _CONCURRENT_PAGE_MIN.records)
    size = max(_CONCURRENT_PAGES.bytes // requests, _CONCURRENT_PAGE_MIN.bytes)
    return PageSize(min(records, PAGE_RECORDS_MAX), min(size, PAGE_BYTES))


class _Piece(NamedTuple):
    records: list[Record]
    memory: int


class _Reader:
    """One partition's range, and the records that were fetched from it but not merged yet."""

    def __init__(
        self,
        read: ReadPages,
        stream: str,
        start: int | None,
        stop: int | None,
        options: dict[str, Any],
    ) -> None:
        self._read = read
        self._stream = stream
        self._start = start
        self._stop = stop
        self._options = options
        self._is_reverse = options["order"] == "desc"
        self._pages: AsyncGenerator[Page] | None = None
        self._has_moved = False
        """True if the range continues elsewhere than `_pages` would."""
        self._page: Page | None = None
        """The latest page, without its records."""
        self._pieces = deque[_Piece]()
        self._record_memory: int | None = None
        """Average memory of a record in the latest page that had some."""
        self._scanned_per_record = 1.0
        """Number of offsets for each record of the latest page; more than 1 with a filter."""
        self._batches_memory = 0
        """Memory of a page that was dropped after whole batches had made it exceed its limit."""
        self._excess_page_memory = 0
        """Memory of the latest page if it exceeded its limit of records, otherwise 0."""
        self.held_bytes = 0
        """Memory of the pieces, and of the one that the merge has."""
        self.fetched_records = 0
        self.last_time = -inf
        """Timestamp of the last fetched record, negated in a reverse merge."""
        self.deferred: Deferred | None = None
        """The time of the next record after the pieces, if that record was dropped."""
        self.is_at_end = False
        """True if no further request is expected."""
        self.is_finished = False
        self.failure: Exception | None = None
        """The error to raise after the pieces."""
        self.due_bytes = 0
        """Memory that was allowed for its page when it was last due."""
        self.due_in_round = 0
        self.merged_in_round = 0

    @property
    def has_piece(self) -> bool:
        return bool(self._pieces)

    def take_piece(self) -> tuple[Page, int]:
        """Return the next piece, and the memory to subtract from `held_bytes` once it is merged."""
        assert self._page is not None
        records, memory = self._pieces.popleft()
        return replace(self._page, records=records), memory

    def has_use_for(self, room: int) -> bool:
        """Return whether a page of at most `room` bytes is worth fetching ahead."""
        return not self.is_at_end and room >= (self._record_memory or 0)

    def page_size(self, room: int, largest: PageSize) -> PageSize:
        """Return the size to ask for, so that the page's memory is about `room`."""
        records = room // (self._record_memory or 2 * RECORD_BYTES)
        if self._record_memory is None or room < self._batches_memory:
            # Smaller pages come as single records, which the node cuts at the limit of bytes.
            records = min(records, BATCHES_FROM_RECORDS - 1)
        records = min(records, largest.records, self._options["page_records"])
        # The bytes also limit what a filter scans.
        size = min(max(1, room) * self._scanned_per_record, largest.bytes)
        return PageSize(max(1, records), int(size))

    async def fetch(self, size: PageSize, piece_bytes: int) -> None:
        """Add the next page to the pieces, or note the end or the failure.

        A retryable failure is raised at once, since each other partition would time out too.
        """
        if self._has_moved:
            self._has_moved = False
            await self.aclose()
        if self._pages is None:
            self._pages = self._read(self._stream, self._start, self._stop, **self._options)
        try:
            with pages_of_size(size):
                page = await anext(self._pages, None)
            if page is None:
                self.is_at_end = self.is_finished = True
            else:
                self._add(page, size, piece_bytes)
        except (CuteError, StreamReplaced) as failure:
            if isinstance(failure, CuteError) and failure.retryable:
                raise
            self.failure = failure
            self.is_at_end = self.is_finished = True

    def _add(self, page: Page, asked: PageSize, piece_bytes: int) -> None:
        if self._page is not None and self._page.stream_id != page.stream_id:
            raise StreamReplaced(self._stream)
        self._page = page
        self.deferred = None
        if self._stop is None or self._stop > page.high_watermark:
            self._stop = page.high_watermark
        if self._is_reverse:
            self.is_at_end = page.next_offset <= max(self._start or 0, page.log_start_offset)
        else:
            self.is_at_end = page.next_offset >= self._stop
        if not (records := page.records):
            self._scanned_per_record = inf
            return
        pieces = [_Piece(*each) for each in split_by_memory(records, piece_bytes)]
        memory = sum(piece.memory for piece in pieces)
        self._pieces += pieces
        self.held_bytes += memory
        self.fetched_records += len(records)
        self.last_time = (records[-1].timestamp or 0) * (-1 if self._is_reverse else 1)
        self._record_memory = memory // len(records)
        scanned = abs(page.next_offset - (records[0].offset or 0))
        self._scanned_per_record = max(1, scanned / len(records))
        self._excess_page_memory = memory if len(records) > asked.records else 0
        records.clear()  # the generators refer to the page until they have the next one

    def drop_beyond(self, memory_max: int, *, keeps_first: bool = False) -> None:
        """Drop the last pieces until the rest fits, and continue the range at their start."""
        first = None
        while self.held_bytes > memory_max and len(self._pieces) > int(keeps_first):
            records, memory = self._pieces.pop()
            self.held_bytes -= memory
            self.fetched_records -= len(records)
            first = records[0]
        if first is None:
            return
        self.deferred = Deferred(first.timestamp or 0)
        self.last_time = (first.timestamp or 0) * (-1 if self._is_reverse else 1)
        self.is_at_end = self.is_finished = False
        self.failure = None
        self._batches_memory = self._excess_page_memory or self._batches_memory
        if self._is_reverse:
            self._stop = (first.offset or 0) + 1
        else:
            self._start = first.offset
            self._options["timestamp"] = None
        self._has_moved = True

    async def aclose(self) -> None:
        pages, self._pages = self._pages, None
        if pages is not None:
            await pages.aclose()


class MergeBudget:
    """The limit of the records that the partitions of one merge hold."""

    def __init__(self, read: ReadPages, count_max: int | None = None) -> None:
        """No partition fetches ahead once it has had `count_max` records."""
        self._read = read
        self._count_max = inf if count_max is None else count_max
        self._readers: list[_Reader] = []
        self._window = TransferWindow()
        self._round = 0
        self._share = 0
        self._spare = 0
        """The unused part of the spare, during a round."""

    def pages(
        self, stream: str, start: int | None, stop: int | None, **options: Any
    ) -> PartitionPages:
        """Add a partition, and return its pages; `options` include `order` and `page_records`.

        All partitions must be added first, and only one may be waited for at a time.
        """
        reader = _Reader(self._read, stream, start, stop, options)
        self._readers.append(reader)
        return self._pages_of(reader)

    async def _pages_of(self, reader: _Reader) -> PartitionPages:
        async with aclosing(reader):
            is_next = False  # whether the partition's next record is the merge's next one
            while reader.has_piece or not reader.is_finished:
                if reader.has_piece:
                    page, memory = reader.take_piece()
                    reader.merged_in_round = self._round
                    is_next = False
                    yield page
                    reader.held_bytes -= memory
                elif reader.deferred is not None and not is_next:
                    yield reader.deferred
                    is_next = True
                else:
                    await self._fetch_round(reader, is_next=is_next)
        if reader.failure is not None:
            raise reader.failure

    async def _fetch_round(self, due: _Reader, *, is_next: bool) -> None:
        """Fetch the next page of `due`, and of the partitions that will probably be due next."""
        if due.is_at_end:  # its iterator may still report removed records
            await due.fetch(due.page_size(self._share, largest_page(1)), self._piece_bytes)
            due.drop_beyond(self._share, keeps_first=True)
            return
        self._round += 1
        self._divide_memory()
        self._reclaim_spare(due)
        due.due_bytes = min(2 * due.due_bytes, self._share + self._spare // 2, 2 * PAGE_BYTES)
        due.due_bytes = max(due.due_bytes, self._share)
        due.due_in_round = self._round
        waiting = (each for each in self._readers if each is not due and self._has_room(each))
        others = nsmallest(REQUESTS_MAX - 1, waiting, key=lambda reader: reader.last_time)
        largest = largest_page(1 + len(others))
        ahead = [self._fetch(each, self._share - each.held_bytes, largest) for each in others]
        await run_together([self._fetch(due, due.due_bytes, largest, is_next=is_next), *ahead])

    @property
    def _piece_bytes(self) -> int:
        return self._share // 4

    def _divide_memory(self) -> None:
        """Update the share and the spare. A partition at its end needs only what it holds."""
        unfinished = [reader for reader in self._readers if not reader.is_at_end]
        final_bytes = sum(reader.held_bytes for reader in self._readers if reader.is_at_end)
        least = SHARED_BYTES // len(self._readers)
        self._share = max(least, (SHARED_BYTES - final_bytes) // len(unfinished))
        self._share = min(self._share, 2 * PAGE_BYTES)
        claimed = final_bytes + sum(max(self._share, reader.held_bytes) for reader in unfinished)
        self._spare = max(0, min(SHARED_BYTES + SPARE_BYTES - claimed, SPARE_BYTES))

    def _reclaim_spare(self, due: _Reader) -> None:
        """If the spare is short, take it from a partition that was idle since `due`'s last page."""
        if self._spare >= min(2 * due.due_bytes, SPARE_BYTES // 2):
            return
        idle = [reader for reader in self._readers if reader.merged_in_round < due.due_in_round]
        borrower = max(idle, key=lambda reader: reader.held_bytes, default=None)
        if borrower is not None and borrower.held_bytes > 2 * self._share:
            borrower.drop_beyond(self._share)
            borrower.due_bytes = 0
            self._divide_memory()

    def _has_room(self, reader: _Reader) -> bool:
        room = self._share - reader.held_bytes
        is_wanted = reader.fetched_records < self._count_max
        return is_wanted and 2 * room >= self._share and reader.has_use_for(room)

    async def _fetch(
        self, reader: _Reader, room: int, largest: PageSize, *, is_next: bool = False
    ) -> None:
        """Fetch a page of about `room` bytes, and drop what exceeds the share and the spare.

        If its first record `is_next` in the merge, that one is kept in any case.
        """
        size = reader.page_size(room, largest)
        async with self._window.hold(size.bytes):
            await reader.fetch(size, self._piece_bytes)
        reader.drop_beyond(self._share + self._spare, keeps_first=is_next)
        self._spare = max(0, self._spare - max(0, reader.held_bytes - self._share))
